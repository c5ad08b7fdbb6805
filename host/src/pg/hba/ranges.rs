//! Reads the ranges of addresses in `host` lines.

use std::net::IpAddr;

/// The range with which a text begins: its network, the number of its leading bits, and the text behind it.
pub(super) fn range(text: &str) -> Option<(IpAddr, u32, &str)> {
    let (address, behind) = word(text)?;
    let address = address.trim_matches('"');
    if let Some((net, bits)) = address.split_once('/') {
        return Some((net.parse().ok()?, bits.parse().ok()?, behind));
    }
    let (mask, behind) = word(behind)?;
    Some((address.parse().ok()?, ones(mask.trim_matches('"').parse().ok()?), behind))
}

/// The first word, and the text after it.
pub(super) fn word(text: &str) -> Option<(&str, &str)> {
    let text = text.trim_start();
    let (word, behind) = text.split_once(char::is_whitespace)?;
    Some((word, behind.trim_start()))
}

pub(super) fn width(address: IpAddr) -> u32 {
    if address.is_ipv4() { 32 } else { 128 }
}

/// The address as a number, with its first bits as the highest ones.
fn number(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => u128::from(address.to_bits()) << 96,
        IpAddr::V6(address) => address.to_bits(),
    }
}

fn ones(mask: IpAddr) -> u32 {
    number(mask).leading_ones()
}

pub(super) fn covers(net: IpAddr, bits: u32, address: IpAddr) -> bool {
    net.is_ipv4() == address.is_ipv4()
        && (number(net) ^ number(address)).checked_shr(128 - bits.min(128)).unwrap_or(0) == 0
}
