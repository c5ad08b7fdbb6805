//! `pgleap throttle`: changes the rate limit of copies, resynchronizations and validations.

use clap::Args;
use pgleap_common::units::{bytes, parse_size};
use pgleap_proto::fleet::ThrottleRequest;

use super::output::Out;
use super::{Connection, Outcome};

#[derive(Debug, Args)]
pub struct Throttle {
    /// Cluster or operation
    #[arg(value_parser = super::values::name)]
    name: String,
    /// Bytes a second, such as 50MB, or "off"
    #[arg(value_parser = rate)]
    rate: u64,
}

fn rate(text: &str) -> Result<u64, &'static str> {
    if text == "off" {
        return Ok(0);
    }
    parse_size(text.trim_end_matches("/s"))
        .ok()
        .filter(|rate| *rate >= 1 << 10)
        .ok_or("expected \"off\", or a size of at least 1kB")
}

impl Throttle {
    pub(super) async fn run(self, connection: &Connection, out: &mut Out) -> Outcome {
        let request = ThrottleRequest { name: self.name, bytes_per_second: self.rate };
        let reply = connection.open().await?.throttle(request).await?.into_inner();
        match self.rate {
            _ if out.json => out.value(&reply)?,
            0 => out.line("copies and validations have no rate limit")?,
            rate => out.line(&format!("copies and validations are limited to {}/s", bytes(rate)))?,
        }
        Ok(())
    }
}
