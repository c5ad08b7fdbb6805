//! dnsmasq as the name server of a fleet's hosts. It knows only the names that it is given. Needs hosts in network namespaces.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};

use super::base::Base;
use super::eventually::eventually;
use super::network::{Network, RESOLVER};
use super::process::Process;
use super::reap::marker_dir;

/// The running name server.
#[derive(Debug)]
pub struct NameServer {
    /// Directory of files like `/etc/hosts`. The fleet's user may change them, and then send SIGHUP to the process.
    pub names: PathBuf,
    /// dnsmasq.
    pub process: Process,
}

impl NameServer {
    /// Starts dnsmasq on a host, with an address for each name. Programs that start on any host from now on use it.
    ///
    /// # Errors
    /// When it does not listen. On loopback, where it would take the machine's own port.
    pub async fn start(base: &Base, host: &str, addresses: &[(&str, &str)]) -> Result<NameServer> {
        ensure!(!matches!(base.network, Network::Loopback), "hosts on loopback cannot have a name server");
        let (names, address) = (base.make_dir(format!("{host}/names"))?, base.network.address(host));
        for (name, address) in addresses {
            base.user.write(&names.join(name), &format!("{address} {name}\n"), 0o644)?;
        }
        // Binding port 53 requires root.
        let mut command = Command::new("/usr/sbin/dnsmasq");
        command.args(["--keep-in-foreground", "--conf-file=/dev/null", "--pid-file", "--log-facility=-"]);
        command.args(["--no-resolv", "--no-hosts", "--local=/#/", &format!("--user={}", base.user.name)]);
        command.arg("--addn-hosts").arg(&names).env("TMPDIR", marker_dir(&base.path));
        let mut process =
            Process::start("dnsmasq", base.network.on(host, command), base.join("log/dnsmasq.log"))?;
        let listens = eventually("dnsmasq", Duration::from_secs(30), || async {
            Ok(Some(tokio::net::TcpStream::connect((address.as_str(), 53)).await?))
        })
        .await;
        process.check()?;
        listens?;
        base.user.write(&base.join(RESOLVER), &format!("nameserver {address}\n"), 0o644)?;
        Ok(NameServer { names, process })
    }
}
