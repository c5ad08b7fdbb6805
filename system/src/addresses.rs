//! The addresses of this host.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// Whether a client with this address is on this host. The address is empty on the unix socket.
pub fn is_of_own_host(address: &str) -> bool {
    address.is_empty() || address.parse().is_ok_and(|address: IpAddr| own_addresses().contains(&address))
}

/// This host's addresses, loopback first. Leaves out addresses that need an interface besides them.
pub fn own_addresses() -> Vec<IpAddr> {
    let mut own = vec![IpAddr::V4(Ipv4Addr::LOCALHOST), IpAddr::V6(Ipv6Addr::LOCALHOST)];
    let networks = sysinfo::Networks::new_with_refreshed_list();
    let interfaces = networks.iter().flat_map(|networks| networks.values());
    let mut others: Vec<IpAddr> =
        interfaces.flat_map(|data| data.ip_networks()).map(|network| network.addr).collect();
    others.retain(|address| {
        !own.contains(address) && !matches!(address, IpAddr::V6(six) if six.is_unicast_link_local())
    });
    others.sort_unstable();
    others.dedup();
    own.extend(others);
    own
}
