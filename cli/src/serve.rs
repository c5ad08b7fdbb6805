//! `pgleap serve`: runs a coordinator in the foreground.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::{Args, ValueEnum};
use pgleap_common::service;
use tokio::signal::unix::{SignalKind, signal};
use tracing_subscriber::EnvFilter;

use super::{Connection, Failure, Outcome};
use pgleap_coordinator::serve::{ServeConfig, serve};
use pgleap_coordinator::web::WebConfig;

#[derive(Debug, Clone, Copy, ValueEnum)]
enum LogFormat {
    Text,
    Json,
}

const GROUP_HELP: &str = "\
For a single coordinator, run `pgleap serve --begin` the first time and omit --begin afterwards.
A group of three tolerates the loss of one coordinator, and a group of five the loss of two:
  host1$ pgleap serve --begin --listen 0.0.0.0:7430 --advertise host1:7430
  alice$ pgleap members add --member 2 --address host2:7430
  host2$ pgleap serve --member 2 --listen 0.0.0.0:7430 --advertise host2:7430 --join host1:7430
  alice$ pgleap members add --member 3 --address host3:7430
  host3$ pgleap serve --member 3 --listen 0.0.0.0:7430 --advertise host3:7430 --join host1:7430
A member that lost its disk is rejected and does not create a second group by mistake. To replace it, run
`pgleap members remove` and `pgleap members add`, then start it with an empty data directory and --join.";

#[derive(Debug, Args)]
#[command(after_help = GROUP_HELP)]
pub struct Serve {
    /// Directory for the coordinator's state (one redb file); if missing, it is created with owner-only
    /// access
    #[arg(long, env = "PGLEAP_DATA_DIR", default_value = "/var/lib/pgleap/coordinator", value_name = "DIR")]
    data_dir: PathBuf,
    /// Address and port to listen on for command-line clients
    #[arg(long, env = "PGLEAP_LISTEN", default_value = "127.0.0.1:7430", value_name = "ADDR")]
    listen: SocketAddr,
    /// Member number in the coordinator group; must never change
    #[arg(long, env = "PGLEAP_MEMBER", default_value_t = 1)]
    member: u64,
    /// Address at which other members and the command line reach this member [default: same as --listen]
    #[arg(long, env = "PGLEAP_ADVERTISE", value_name = "HOST:PORT")]
    advertise: Option<String>,
    /// Create a new group if there is no data yet. Use it only for the first start of member 1: after a disk
    /// loss, it would create a second group that the other members do not know about
    #[arg(long, env = "PGLEAP_BEGIN", value_parser = clap::builder::FalseyValueParser::new())]
    begin: bool,
    /// Comma-separated members of the group to join; can remain set after joining
    #[arg(long, env = "PGLEAP_JOIN", value_delimiter = ',', value_name = "HOST:PORT")]
    join: Vec<String>,
    /// Address and port for Prometheus metrics, served over plain HTTP at /metrics [default: disabled]
    #[arg(long, env = "PGLEAP_METRICS", value_name = "ADDR")]
    metrics: Option<SocketAddr>,
    /// Address and port for the web page, served over HTTPS [default: disabled]
    #[arg(long, env = "PGLEAP_WEB", value_name = "ADDR")]
    web: Option<SocketAddr>,
    /// Address of the web page in the links that `pgleap web` prints [default: the host of --advertise and
    /// the port of --web]
    #[arg(long, env = "PGLEAP_WEB_HOST", value_name = "HOST:PORT")]
    web_host: Option<hyper::http::uri::Authority>,
    /// Directory with a tls.crt and tls.key that browsers trust [default: the coordinator's certificate,
    /// which causes a browser warning]
    #[arg(long, env = "PGLEAP_WEB_TLS_DIR", value_name = "DIR")]
    web_tls_dir: Option<PathBuf>,
    /// Directory with the programs and secrets that notifications in the fleet file may use
    #[arg(long, env = "PGLEAP_NOTIFY_DIR", default_value = "/etc/pgleap/notify", value_name = "DIR")]
    notify_dir: PathBuf,
    /// Format of the log on stderr; `RUST_LOG` sets the filter. If stderr is the journal, text logs have
    /// fields that you can filter by: `journalctl PGLEAP_OPERATION=NAME`, `PGLEAP_STEP` or `PGLEAP_CLUSTER`
    #[arg(long, default_value = "text")]
    log_format: LogFormat,
}

impl Serve {
    pub(super) async fn run(self, connection: &Connection) -> Outcome {
        let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new("info"));
        match self.log_format {
            LogFormat::Text => service::log(filter),
            LogFormat::Json => {
                tracing_subscriber::fmt().with_writer(std::io::stderr).with_env_filter(filter).json().init();
            }
        }
        crate::open_files::raise_limit();
        let config = ServeConfig {
            data_dir: self.data_dir,
            listen: self.listen,
            tls_dir: connection.tls_dir(),
            member: self.member,
            advertise: self.advertise,
            begin: self.begin,
            join: self.join,
            metrics: self.metrics,
            web: self.web.map(|listen| WebConfig { listen, host: self.web_host, tls_dir: self.web_tls_dir }),
            notify_dir: self.notify_dir,
        };
        serve(config, Box::pin(stop_signal()?)).await.map_err(|error| Failure::Refused(error.diagnostic()))
    }
}

/// Resolves on SIGTERM (systemd) or SIGINT (a terminal).
fn stop_signal() -> std::io::Result<impl Future<Output = ()>> {
    let (mut terminate, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    Ok(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    })
}
