//! `pgleap pki`: the fleet's CA and certificates.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use jiff::Timestamp;
use pgleap_common::tls::Role;
use pgleap_common::units::count;

use super::output::Out;
use super::{Failure, Outcome, values};
use pgleap_coordinator::pki;

#[derive(Debug, Args)]
pub struct Pki {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Create the CA (ca.crt and ca.key). Do not store ca.key on the fleet's hosts
    Init {
        /// Directory in which to create the CA
        #[arg(long)]
        dir: PathBuf,
    },
    /// Issue ca.crt, tls.crt and tls.key for one holder. Run it again to renew them
    Issue {
        /// Directory of the CA
        #[arg(long)]
        dir: PathBuf,
        /// Role of the holder: coordinator, agent, operator (all subcommands) or viewer (read-only)
        #[arg(long, value_parser = parse_role)]
        role: Role,
        /// An agent's host name as in the fleet file, a coordinator's member name, or a person's name
        #[arg(long)]
        name: String,
        /// Output directory for the three files
        #[arg(long)]
        out: PathBuf,
        /// Validity period: a number of days, or a duration such as 90d
        #[arg(long, default_value_t = pki::CERTIFICATE_DAYS, value_parser = values::days)]
        days: u32,
        /// CA to trust instead of the one in --dir; repeat the option during a CA rotation
        #[arg(long, value_name = "CA.CRT")]
        trust: Vec<PathBuf>,
    },
    /// Set the CAs that a holder trusts by replacing its ca.crt. Daemons reload it without a restart
    Trust {
        /// Directory of the holder's ca.crt, tls.crt and tls.key
        #[arg(long)]
        out: PathBuf,
        /// The ca.crt of a CA to trust; repeat the option during a CA rotation
        #[arg(long, required = true, value_name = "CA.CRT")]
        ca: Vec<PathBuf>,
    },
}

fn parse_role(text: &str) -> Result<Role, String> {
    text.parse().map_err(|_| "expected coordinator, agent, operator or viewer".to_owned())
}

impl Pki {
    pub(super) fn run(self, out: &mut Out) -> Outcome {
        let refused = |error: pki::PkiError| Failure::Refused(error.diagnostic());
        match self.command {
            Command::Init { dir } => {
                pki::init(&dir, Timestamp::now()).map_err(refused)?;
                out.notice(&format!(
                    "created a CA in \"{}\"; do not store ca.key on the fleet's hosts",
                    dir.display()
                ));
            }
            Command::Issue { dir, role, name, out: target, days, trust } => {
                pki::issue(&dir, role, &name, &target, days, &trust, Timestamp::now()).map_err(refused)?;
                let days = count(days, "day", "days");
                out.notice(&format!(
                    "issued a certificate for {role} {name} in \"{}\", valid for {days}",
                    target.display()
                ));
            }
            Command::Trust { out: target, ca } => {
                pki::trust(&target, &ca).map_err(refused)?;
                out.notice(&format!("\"{}\" now trusts {}", target.display(), count(ca.len(), "CA", "CAs")));
            }
        }
        Ok(())
    }
}
