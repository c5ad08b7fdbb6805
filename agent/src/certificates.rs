//! Lets libpq verify the servers of other hosts without a CA in the fleet file. The server's agent, which mutual TLS
//! identifies, returns the certificates that vouch for it. The connecting agent keeps them in a file.

use std::path::{Path, PathBuf};

use pgleap_common::tls::{Certificate, TlsIdentity, certificates};
use pgleap_postgres::sql::{self, Session};
use pgleap_proto::node::{Conninfo, Node};
use pgleap_system::error::{Code, Result, StepError, WithContext, required};
use pgleap_system::{durable, peer_client};

const DIRECTORY: &str = "authorities";

/// The certificates that libpq needs to verify a server of this host, as PEM.
pub(crate) async fn of_server(node: &Node) -> Result<String> {
    let found = read(&sql::connect_any(node).await?).await?;
    found.unwrap_or_else(|| Err("TLS is off".to_owned())).map_err(|why| {
        StepError::new(
            Code::UpstreamConnectionFailed,
            format!("node {} cannot be verified: {why}", node.name),
        )
        .with_hint("Give it a valid certificate, name its root CA in ssl_ca_file, and reload it. Then retry.")
    })
}

/// The same, or why there are none. `None` if TLS is off.
pub(crate) async fn read(session: &Session) -> Result<Option<Result<String, String>>> {
    let sql = "SELECT current_setting('data_directory'), current_setting('ssl_cert_file'), \
        current_setting('ssl_ca_file'), pg_conf_load_time() WHERE current_setting('ssl')::boolean";
    let rows = session.query(sql, &[]).await.with_context(|| "could not read the TLS settings")?;
    Ok(rows.first().map(|row| {
        let file = |column: usize| Path::new(row.get::<_, &str>(0)).join(row.get::<_, &str>(column));
        let own = certificates(&file(1));
        let is_newer = file(1)
            .metadata()
            .and_then(|file| file.modified())
            .is_ok_and(|at| at > row.get::<_, std::time::SystemTime>(3));
        if is_newer && own.first().is_some_and(|one| one.subject == one.issuer) {
            return Err("ssl_cert_file has changed since the last reload".to_owned());
        }
        chain(&own, &certificates(&file(2)))
    }))
}

/// From the server's certificate, which is the first of its own, up to a self-signed one. libpq accepts no other root.
fn chain(own: &[Certificate], authorities: &[Certificate]) -> Result<String, String> {
    let mut link = own.first().ok_or("ssl_cert_file cannot be read")?;
    if !link.is_current {
        return Err("its certificate has expired, or is not valid yet".to_owned());
    }
    let mut candidates = Vec::from_iter(own.iter().chain(authorities).filter(|one| one.is_current));
    let mut pem = String::new();
    loop {
        let (issuers, others): (Vec<_>, _) =
            candidates.into_iter().partition(|one| one.subject == link.issuer);
        let missing =
            || format!("neither ssl_cert_file nor ssl_ca_file has a valid certificate of {}", link.issuer);
        // A CA that has changed its key has several.
        pem.extend(issuers.iter().map(|one| one.pem.as_str()));
        if issuers.iter().any(|one| one.subject == one.issuer) {
            return Ok(pem);
        }
        (link, candidates) = (*issuers.first().ok_or_else(missing)?, others);
    }
}

fn path(state_dir: &Path, operation: &str, node: &Node) -> PathBuf {
    state_dir.join(DIRECTORY).join(operation).join(format!("{}.crt", node.name))
}

/// Makes the login name the file that [`fetch`] writes.
pub(crate) fn locate(state_dir: &Path, operation: &str, login: &mut Conninfo) {
    if let Some(node) = login.pinned.as_ref().and_then(|server| server.node.as_ref()) {
        login.sslrootcert = path(state_dir, operation, node).display().to_string();
    }
}

/// Writes the server's present certificates to that file. If its agent cannot tell, the earlier ones stay.
pub(crate) async fn fetch(tls: &TlsIdentity, login: &Conninfo) -> Result<()> {
    let Some(server) = &login.pinned else { return Ok(()) };
    let (node, file) = (required(&server.node, "node")?, Path::new(&login.sslrootcert));
    let known = String::from_iter(certificates(file).into_iter().map(|one| one.pem));
    let ask = async {
        let reply =
            peer_client::connect(&server.agent, &node.host, tls).await?.authorities(node.clone()).await;
        reply.map_err(|status| {
            peer_client::refused(&node.host, "could not get a server's certificate", &status)
        })
    };
    let pem = match ask.await {
        Ok(reply) => reply.into_inner().pem,
        Err(error) if known.is_empty() => return Err(error),
        Err(error) => {
            tracing::debug!(%error, "could not check a server's certificate for a renewal");
            return Ok(());
        }
    };
    if known == pem {
        return Ok(());
    }
    let write = || {
        file.parent().map_or(Ok(()), durable::private_directory)?;
        durable::write(file, pem.as_bytes())
    };
    write().with_context(|| format!("could not write file \"{}\"", file.display()))
}

/// Removes the files of an operation that has ended.
pub(crate) fn forget(state_dir: &Path, operation: &str) -> Result<()> {
    let directory = state_dir.join(DIRECTORY).join(operation);
    let Ok(entries) = std::fs::read_dir(&directory) else { return Ok(()) };
    let removed = entries.into_iter().try_for_each(|entry| durable::remove(&entry?.path()));
    removed
        .and_then(|()| std::fs::remove_dir(&directory))
        .with_context(|| format!("could not remove directory \"{}\"", directory.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn issued(subject: &str, issuer: &str) -> Certificate {
        let (subject, issuer, pem) = (subject.to_owned(), issuer.to_owned(), format!("<{subject}>"));
        Certificate { subject, issuer, pem, names: Vec::new(), is_current: true }
    }

    #[test]
    fn chain_has_only_the_issuers_of_the_server() {
        let authorities = [issued("clients", "clients"), issued("root", "root")];
        assert_eq!(chain(&[issued("db", "db")], &authorities).unwrap(), "<db>");
        let own = [issued("db", "servers"), issued("servers", "root")];
        assert_eq!(chain(&own, &authorities).unwrap(), "<servers><root>");
        assert!(chain(&own, &[]).unwrap_err().ends_with("certificate of root"));
        assert!(chain(&own, &[issued("root", "servers")]).is_err());
        assert!(
            chain(&[Certificate { is_current: false, ..issued("db", "db") }], &[])
                .unwrap_err()
                .contains("expired")
        );
    }
}
