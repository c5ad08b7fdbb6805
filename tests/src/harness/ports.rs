//! Reserves TCP ports, so that no two test processes use the same port.
//!
//! The agent's own tests include this file.

use std::collections::VecDeque;
use std::net::{Ipv4Addr, TcpListener};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener};
use std::sync::{Mutex, PoisonError};

use anyhow::{Result, bail};
use rand::RngExt;

/// A TCP port. It stays reserved until this value is dropped, whether or not a server uses it.
#[derive(Debug)]
pub struct Port {
    /// The port number.
    pub number: u16,
    /// An abstract socket name is unique on the machine, across users, and is released however the process exits.
    _reserved: UnixListener,
}

/// The range is below the ports that the kernel gives to outgoing connections (from 32768 on Linux).
/// Otherwise an outgoing connection could occupy the port of a server that is being restarted.
const RANGE: std::ops::Range<u16> = 20_000..32_000;

impl Port {
    /// Reserves a port.
    pub fn reserve() -> Result<Port> {
        for _ in 0..1000 {
            if let Some(port) = Port::reserve_number(rand::rng().random_range(RANGE)) {
                return Ok(port);
            }
        }
        bail!("no free port between {} and {}", RANGE.start, RANGE.end)
    }

    fn reserve_number(number: u16) -> Option<Port> {
        let name = SocketAddr::from_abstract_name(format!("pgleap-tests-port-{number}")).ok()?;
        let reserved = UnixListener::bind_addr(&name).ok()?;
        TcpListener::bind((Ipv4Addr::UNSPECIFIED, number)).ok()?;
        Some(Port { number, _reserved: reserved })
    }
}

/// Reserves ports and records their order, so that a saved fleet can get the same ones again.
#[derive(Debug, Default)]
pub struct PortSequence {
    upcoming: Mutex<VecDeque<Port>>,
    issued: Mutex<Vec<u16>>,
}

impl PortSequence {
    /// Returns a sequence that starts with these ports, or `None` if one of them is in use.
    pub fn repeating(numbers: &[u16]) -> Option<PortSequence> {
        let upcoming = numbers.iter().copied().map(Port::reserve_number).collect::<Option<_>>()?;
        Some(PortSequence { upcoming: Mutex::new(upcoming), issued: Mutex::default() })
    }

    /// Returns the next port.
    pub fn next(&self) -> Result<Port> {
        let upcoming = self.upcoming.lock().unwrap_or_else(PoisonError::into_inner).pop_front();
        let port = upcoming.map_or_else(Port::reserve, Ok)?;
        self.issued.lock().unwrap_or_else(PoisonError::into_inner).push(port.number);
        Ok(port)
    }

    /// Returns the numbers of the ports so far, in order.
    pub fn issued(&self) -> Vec<u16> {
        self.issued.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_port_is_reserved_twice() {
        let ports: Vec<Port> = (0..200).map(|_| Port::reserve().unwrap()).collect();
        let mut numbers: Vec<u16> = ports.iter().map(|p| p.number).collect();
        numbers.sort_unstable();
        numbers.dedup();
        assert_eq!(numbers.len(), ports.len());
    }

    #[test]
    fn sequence_is_not_repeated_while_a_port_is_reserved() {
        let sequence = PortSequence::default();
        let ports = [sequence.next().unwrap(), sequence.next().unwrap()];
        assert_eq!(sequence.issued(), [ports[0].number, ports[1].number]);
        assert!(PortSequence::repeating(&sequence.issued()).is_none());
    }
}
