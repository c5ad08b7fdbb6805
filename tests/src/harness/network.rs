//! The network of a fleet's hosts.
//!
//! Either all hosts use the loopback address, or each host has a network namespace of its own, with its own
//! address on one bridge. With namespaces, a scenario can cut the network between any two hosts, in one
//! direction or in both.
//!
//! This module changes only namespaces that it created, and removes them with the fleet. The test process, with
//! its clients and its operator, sits on the bridge and is never cut off.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail, ensure};
use rand::RngExt;

use super::base::shared_dir;

/// File in the fleet's directory that lists the fleet's namespaces, for cleanup.
const LIST: &str = "namespaces";
/// File in the fleet's directory. If it exists, programs on the hosts find it in the place of `/etc/resolv.conf`.
pub(super) const RESOLVER: &str = "resolv.conf";
/// Firewall rules of every host. A host drops packets from the addresses in the set `cut`, which is empty at
/// first.
const FILTER: &str = "table inet pgleap {\n\
                      set cut { type ipv4_addr; }\n\
                      chain input { type filter hook input priority 0; policy accept; ip saddr @cut drop; }\n\
                      }\n";

/// The network of one fleet.
#[derive(Debug)]
pub enum Network {
    /// Every host is 127.0.0.1.
    Loopback,
    /// Every host has its own address.
    Hosts(Hosts),
}

/// Hosts in network namespaces.
#[derive(Debug)]
pub struct Hosts {
    /// Prefix of the namespaces' names.
    prefix: String,
    /// First three numbers of all addresses.
    net: String,
    /// Last number of each host's address.
    hosts: BTreeMap<String, u8>,
    /// The fleet's directory.
    base: PathBuf,
    _lock: File,
}

impl Network {
    /// Creates one namespace for each host, on a new bridge with a /24 network of its own. Needs root.
    pub fn hosts(base: &Path, names: impl IntoIterator<Item = String>) -> Result<Network> {
        let (number, lock) = free_net()?;
        let prefix = format!("pgl{number}");
        // Use a part of 10.0.0.0/8 that private networks seldom use.
        let net = format!("10.{}.{}", 200 + number / 250, number % 250);
        let hosts = names.into_iter().zip(2..).collect();
        let made = Hosts { prefix, net, hosts, base: base.to_owned(), _lock: lock };
        made.write_list()?;
        made.make()?;
        Ok(Network::Hosts(made))
    }

    /// Returns the address of a host. For any other name, returns the address of the test process.
    pub fn address(&self, host: &str) -> String {
        match self {
            Network::Loopback => "127.0.0.1".to_owned(),
            Network::Hosts(hosts) => format!("{}.{}", hosts.net, hosts.hosts.get(host).unwrap_or(&1)),
        }
    }

    /// Returns an address of the network that no host has. Each index gives another one.
    ///
    /// # Errors
    /// On loopback.
    pub fn spare_address(&self, index: u8) -> Result<String> {
        let Network::Hosts(hosts) = self else { bail!("hosts on loopback cannot pass an address around") };
        Ok(format!("{}.{}", hosts.net, 254 - index))
    }

    /// Returns the addresses from which PostgreSQL accepts connections.
    pub fn range(&self) -> String {
        match self {
            Network::Loopback => "127.0.0.1/32".to_owned(),
            Network::Hosts(hosts) => format!("{}.0/24", hosts.net),
        }
    }

    /// Like [`Network::range`], but includes the loopback addresses that belong to no host. A client that
    /// connects from one of them looks like a client from another machine.
    pub fn wide_range(&self) -> String {
        match self {
            Network::Loopback => "127.0.0.0/8".to_owned(),
            Network::Hosts(_) => self.range(),
        }
    }

    /// Returns `listen_addresses` for PostgreSQL. New nodes copy this setting with the data, so it cannot be
    /// the address of one host.
    pub fn listen(&self) -> &'static str {
        match self {
            Network::Loopback => "127.0.0.1",
            Network::Hosts(_) => "*",
        }
    }

    /// Changes a command so that it runs on a host.
    pub fn on(&self, host: &str, command: Command) -> Command {
        let Network::Hosts(hosts) = self else { return command };
        if !hosts.hosts.contains_key(host) {
            return command;
        }
        // `nsenter` replaces itself with the program, so both have the same process id.
        let mut there = Command::new("nsenter");
        there.arg(format!("--net=/run/netns/{}", hosts.namespace(host))).arg("--");
        let resolver = hosts.base.join(RESOLVER);
        if resolver.exists() {
            // In a mount namespace of the program's own, so that the machine's file stays.
            there.args([
                "unshare",
                "--mount",
                "sh",
                "-c",
                r#"mount --bind "$0" /etc/resolv.conf && exec "$@""#,
            ]);
            there.arg(resolver);
        }
        there.arg(command.get_program()).args(command.get_args());
        for (name, value) in command.get_envs() {
            match value {
                Some(value) => there.env(name, value),
                None => there.env_remove(name),
            };
        }
        if let Some(directory) = command.get_current_dir() {
            there.current_dir(directory);
        }
        there
    }

    /// Drops everything that `from` sends to `to`, from now on.
    pub fn cut(&self, from: &str, to: &str) -> Result<()> {
        self.set_element("add", from, to)
    }

    /// Lets `to` receive again what `from` sends.
    pub fn restore(&self, from: &str, to: &str) -> Result<()> {
        self.set_element("delete", from, to)
    }

    /// Removes all cuts.
    pub fn restore_all(&self) -> Result<()> {
        let Network::Hosts(hosts) = self else { return Ok(()) };
        hosts.hosts.keys().try_for_each(|host| hosts.nft(host, "flush set inet pgleap cut\n"))
    }

    fn set_element(&self, verb: &str, from: &str, to: &str) -> Result<()> {
        let Network::Hosts(hosts) = self else { bail!("hosts on loopback cannot be cut off") };
        for host in [from, to] {
            ensure!(hosts.hosts.contains_key(host), "no host {host} in this network");
        }
        hosts.nft(to, &format!("{verb} element inet pgleap cut {{ {} }}\n", self.address(from)))
    }
}

impl Hosts {
    fn namespace(&self, host: &str) -> String {
        format!("{}-{host}", self.prefix)
    }

    fn bridge(&self) -> String {
        format!("{}br", self.prefix)
    }

    fn make(&self) -> Result<()> {
        let bridge = self.bridge();
        ip(&["link", "add", &bridge, "type", "bridge"])?;
        ip(&["addr", "add", &format!("{}.1/24", self.net), "dev", &bridge])?;
        ip(&["link", "set", &bridge, "up"])?;
        for (host, number) in &self.hosts {
            let namespace = self.namespace(host);
            let outside = format!("{}v{number}", self.prefix);
            ip(&["netns", "add", &namespace])?;
            ip(&["link", "add", &outside, "type", "veth", "peer", "name", "eth0", "netns", &namespace])?;
            ip(&["link", "set", &outside, "master", &bridge, "up"])?;
            ip(&["-n", &namespace, "addr", "add", &format!("{}.{number}/24", self.net), "dev", "eth0"])?;
            ip(&["-n", &namespace, "link", "set", "lo", "up"])?;
            ip(&["-n", &namespace, "link", "set", "eth0", "up"])?;
            self.nft(host, FILTER)?;
        }
        Ok(())
    }

    fn write_list(&self) -> Result<()> {
        let mut text = format!("{}\n", self.bridge());
        self.hosts.keys().for_each(|host| text.push_str(&format!("{}\n", self.namespace(host))));
        std::fs::write(self.base.join(LIST), text).context("writing the list of namespaces")
    }

    fn nft(&self, host: &str, script: &str) -> Result<()> {
        let namespace = format!("--net=/run/netns/{}", self.namespace(host));
        let mut nft = Command::new("nsenter");
        nft.args([&namespace, "--", "nft", "-f", "-"]).stdin(Stdio::piped()).stderr(Stdio::piped());
        let mut running = nft.spawn().context("starting nft")?;
        let mut input = running.stdin.take().context("stdin of nft")?;
        std::io::Write::write_all(&mut input, script.as_bytes())?;
        drop(input);
        let ended = running.wait_with_output()?;
        let stderr = String::from_utf8_lossy(&ended.stderr);
        ensure!(ended.status.success(), "nft on {host}: {stderr} (`make setup` installs it)\n{script}");
        Ok(())
    }
}

/// Removes the namespaces of the fleet in `base`, if it has any. The fleet's processes must have exited.
pub fn remove_namespaces(base: &Path) {
    let list = std::fs::read_to_string(base.join(LIST)).unwrap_or_default();
    let mut names = list.lines();
    let Some(bridge) = names.next() else { return };
    for name in names {
        // Deleting a namespace deletes its end of the cable, which also deletes the other end.
        let _ = ip(&["netns", "del", name]);
    }
    let _ = ip(&["link", "del", bridge]);
    let _ = std::fs::remove_file(base.join(LIST));
}

fn ip(arguments: &[&str]) -> Result<()> {
    let output = Command::new("ip").args(arguments).output().context("starting ip")?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "ip {} failed: {stderr}", arguments.join(" "));
    Ok(())
}

/// Reserves a network number that no other test uses. The reservation lasts as long as the file stays locked.
pub(crate) fn free_net() -> Result<(u32, File)> {
    let directory = shared_dir("nets")?;
    for _ in 0..100 {
        let number = rand::rng().random_range(0..10_000);
        let lock = File::create(directory.join(number.to_string()))?;
        let bridge = format!("/sys/class/net/pgl{number}br");
        if lock.try_lock().is_ok() && !Path::new(&bridge).exists() {
            return Ok((number, lock));
        }
    }
    bail!("no free network for the hosts of a fleet")
}
