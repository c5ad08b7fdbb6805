//! An etcd with one member, in which the Patroni daemons of a fleet keep their state.

use std::sync::{Mutex, PoisonError};

use anyhow::{Context, Result};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use pgleap_common::patroni::{Access, POST, Rest};
use serde_json::{Value, json};

use super::base::Base;
use super::ports::Port;
use super::process::Process;

/// An etcd process. It runs until this value is dropped.
#[derive(Debug)]
pub struct Etcd {
    process: Mutex<Process>,
    address: String,
    client: Port,
    _peer: Port,
}

impl Etcd {
    /// Starts etcd.
    pub fn start(base: &Base) -> Result<Etcd> {
        let (client, peer) = (Port::reserve()?, Port::reserve()?);
        let address = base.network.address("etcd");
        let url = |port: &Port| format!("http://{address}:{}", port.number);
        let mut command = base.command("etcd");
        command
            .args(["--name", "etcd", "--unsafe-no-fsync", "--data-dir"])
            .arg(base.join("etcd"))
            .args(["--listen-client-urls", &url(&client), "--advertise-client-urls", &url(&client)])
            .args(["--listen-peer-urls", &url(&peer), "--initial-advertise-peer-urls", &url(&peer)])
            .args(["--initial-cluster", &format!("etcd={}", url(&peer))]);
        let process = Process::start("etcd", command, base.join("log/etcd.log"))?;
        Ok(Etcd { process: Mutex::new(process), address, client, _peer: peer })
    }

    /// Returns the address for clients, `host:port`.
    pub fn address(&self) -> String {
        format!("{}:{}", self.address, self.client.number)
    }

    /// Returns the keys with this prefix that have no lease. Keys with a lease, such as those of members and
    /// leaders, expire when they are not renewed.
    pub async fn persistent_keys(&self, prefix: &str) -> Result<Vec<String>> {
        let rest = Rest::new(self.address().parse()?, &Access::default())?;
        // The range ends before the prefix whose last byte is one higher. No prefix used here ends with
        // byte 255.
        let mut end = prefix.as_bytes().to_vec();
        *end.last_mut().context("no prefix")? += 1;
        let range = json!({"key": STANDARD.encode(prefix), "range_end": STANDARD.encode(end)});
        let answer: Value = serde_json::from_str(&rest.change(POST, "/v3/kv/range", &range).await?)?;
        let found = answer["kvs"].as_array().into_iter().flatten().filter(|one| one["lease"].is_null());
        found
            .map(|one| Ok(String::from_utf8(STANDARD.decode(one["key"].as_str().unwrap_or_default())?)?))
            .collect()
    }

    /// Fails if etcd has exited.
    pub fn check(&self) -> Result<()> {
        self.process.lock().unwrap_or_else(PoisonError::into_inner).check()
    }
}
