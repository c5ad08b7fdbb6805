//! An address that keepalived keeps on the host of a Patroni cluster's leader. Needs hosts in network namespaces.

use std::process::Command;

use anyhow::Result;

use super::base::Base;
use super::patroni::Patroni;
use super::process::Process;
use super::reap::marker_dir;

/// The address, and a keepalived on the host of each member.
#[derive(Debug)]
pub struct VirtualAddress {
    /// No host has it while the cluster has no leader.
    pub address: String,
    _daemons: Vec<Process>,
}

impl VirtualAddress {
    /// Starts the daemons, which ask their member's REST API whether it leads. Each cluster needs an index of its own.
    pub fn start(base: &Base, patroni: &Patroni, index: u8) -> Result<VirtualAddress> {
        let address = base.network.spare_address(index)?;
        let mut daemons = Vec::new();
        for member in &patroni.members {
            let host = &member.server.name;
            let directory = base.make_dir(format!("{host}/keepalived"))?;
            let config = format!(
                r#"global_defs {{
    script_user {user}
    vrrp_version 3
}}
vrrp_script leads {{
    script "/usr/bin/curl --noproxy * --silent --fail --output /dev/null http://{rest}/primary"
    interval 1
    timeout 30
    init_fail
}}
vrrp_instance leader {{
    interface eth0
    virtual_router_id {router}
    advert_int 0.2
    virtual_ipaddress {{
        {address}/24
    }}
    track_script {{
        leads
    }}
}}
"#,
                user = base.user.name,
                rest = member.rest_address(),
                router = index + 1
            );
            std::fs::write(directory.join("keepalived.conf"), config)?;
            // Setting addresses requires root.
            let mut command = Command::new("/usr/sbin/keepalived");
            command.args(["--vrrp", "--dont-fork", "--log-console", "--no-syslog"]);
            for (option, file) in
                [("--use-file", "keepalived.conf"), ("--pid", "pid"), ("--vrrp_pid", "vrrp")]
            {
                command.arg(option).arg(directory.join(file));
            }
            command.env("TMPDIR", marker_dir(&base.path));
            let (name, log) =
                (format!("keepalived of {host}"), base.join(format!("log/keepalived-{host}.log")));
            daemons.push(Process::start(&name, base.network.on(host, command), log)?);
        }
        Ok(VirtualAddress { address, _daemons: daemons })
    }
}
