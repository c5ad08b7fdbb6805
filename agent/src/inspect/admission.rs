//! Which logins a node accepts while it is not fenced, by the rules that it has or that this host has ready for it.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use pgleap_common::tls::certificates;
use pgleap_host::fence::{self, HbaFile};
use pgleap_host::patroni;
use pgleap_host::pg::hba;
use pgleap_host::pg::settings::{configured, is_on};
use pgleap_postgres::sql::{self, Session};
use pgleap_proto::agent::{Admission, AdmissionFacts, AdmissionQuery, Arrival, LoginRole, ServerCertificate};
use pgleap_proto::node::Node;
use pgleap_system::config::AgentConfig;
use pgleap_system::error::{Result, WithContext, required};

const SSL: &str = "ssl";
const CERTIFICATE: &str = "ssl_cert_file";

/// One source of a node's configuration. Earlier sources override later ones.
#[derive(Default)]
struct Layer {
    /// The location of its rules, and their expanded text.
    rules: Option<(String, String)>,
    settings: BTreeMap<String, String>,
}

pub(super) async fn facts(config: &AgentConfig, query: &AdmissionQuery) -> Result<AdmissionFacts> {
    let node = required(&query.node, "node")?;
    if node.is_remote() {
        return of_remote(node, query).await;
    }
    let session = sql::connect_any(node).await.ok();
    let layers = layers(config, node, query, session.as_ref()).await?;
    let setting = |name: &str| layers.iter().find_map(|layer| layer.settings.get(name));
    let certificate = setting(CERTIFICATE).unwrap_or(&query.certificate);
    let mut facts = AdmissionFacts {
        ssl: setting(SSL).map(|value| is_on(value)),
        certificate: server_certificate(&Path::new(&node.data_dir).join(certificate)),
        ..AdmissionFacts::default()
    };
    let Some((place, rules)) = layers.iter().find_map(|layer| layer.rules.as_ref()) else { return Ok(facts) };
    facts.rules.clone_from(place);
    for arrival in &query.arrivals {
        let role = match &session {
            Some(session) => role(session, arrival).await?,
            None => None,
        };
        let groups = role.as_ref().map_or(&arrival.groups, |role| &role.groups).clone();
        let arrival = Arrival { groups, ..arrival.clone() };
        let [plain_method, tls_method] =
            [false, true].map(|tls| hba::method(rules, node.major, &arrival, tls).unwrap_or_default());
        facts.admissions.push(Admission { plain_method, tls_method, role });
    }
    Ok(facts)
}

/// Its rules and passwords cannot be read, so the methods stay unknown.
async fn of_remote(node: &Node, query: &AdmissionQuery) -> Result<AdmissionFacts> {
    let session = sql::connect_any(node).await?;
    let rules = format!("the provider's rules for node {}", node.name);
    let mut facts = AdmissionFacts { rules, ssl: Some(true), ..AdmissionFacts::default() };
    for arrival in &query.arrivals {
        facts.admissions.push(Admission { role: role(&session, arrival).await?, ..Admission::default() });
    }
    Ok(facts)
}

async fn layers(
    config: &AgentConfig,
    node: &Node,
    query: &AdmissionQuery,
    session: Option<&Session>,
) -> Result<Vec<Layer>> {
    let mut running = None;
    if let Some(session) = session {
        let layer = of_server(node, session).await?;
        // A standby may be a seed, which the upgrade gives the configuration that is ready for it.
        if !sql::in_recovery(session).await? {
            return Ok(vec![layer]);
        }
        running = Some(layer);
    }
    let mut layers = Vec::new();
    if let Some(member) = patroni::member_of(config, node) {
        let file = format!("the configuration of Patroni's member {}", member.name);
        layers.push(of_patroni(node, &file, &member.hba, member.parameters)?);
        layers.push(of_patroni(node, &file, &member.first.hba, member.first.parameters)?);
    }
    if Path::new(&node.config_file).is_file() {
        layers.push(of_config_file(node).await?);
    }
    layers.extend(running);
    if let Some(seed) = &query.seed_patroni {
        let rules = patroni::seed_rules(config, node, seed);
        layers.push(of_patroni(node, "the template of the seed's Patroni", &rules, BTreeMap::new())?);
    }
    Ok(layers)
}

async fn of_server(node: &Node, session: &Session) -> Result<Layer> {
    let row =
        session.query_one("SELECT current_setting($1), current_setting($2)", &[&SSL, &CERTIFICATE]).await;
    let row = row.with_context(|| "could not read the TLS settings")?;
    let settings = [(SSL.to_owned(), row.get(0)), (CERTIFICATE.to_owned(), row.get(1))].into();
    Ok(Layer { rules: Some(of_file(node, &fence::hba_file_of(session).await?)?), settings })
}

async fn of_config_file(node: &Node) -> Result<Layer> {
    // PostgreSQL reads no settings without a data directory, and the node's own may not exist yet.
    let empty = tempfile::tempdir().with_context(|| "could not create a temporary directory")?;
    let node = &Node { data_dir: empty.path().display().to_string(), ..node.clone() };
    let mut layer = Layer::default();
    for name in [SSL, CERTIFICATE] {
        layer.settings.insert(name.to_owned(), configured(node, name).await?);
    }
    if let Ok(file) = HbaFile::at(&configured(node, "hba_file").await?) {
        layer.rules = Some(of_file(node, &file)?);
    }
    Ok(layer)
}

/// Names the file that an operator has to edit: on a fenced node, the one beside the fence.
fn of_file(node: &Node, file: &HbaFile) -> Result<(String, String)> {
    let path: PathBuf = match file.content()? {
        fence::Content::Open => file.path().to_owned(),
        fence::Content::Fenced { .. } => file.open_path(),
    };
    let rules = hba::expanded(&file.original()?, hba::beside(file.path()), node.major)?;
    Ok((format!("{} on host {}", path.display(), node.host), rules.text))
}

fn of_patroni(
    node: &Node,
    file: &str,
    rules: &[String],
    settings: BTreeMap<String, String>,
) -> Result<Layer> {
    if rules.is_empty() {
        return Ok(Layer { rules: None, settings });
    }
    let rules = hba::expanded(&rules.join("\n"), Path::new(&node.data_dir), node.major)?;
    Ok(Layer { rules: Some((format!("pg_hba in {file} on host {}", node.host), rules.text)), settings })
}

fn server_certificate(path: &Path) -> Option<ServerCertificate> {
    let chain = certificates(path);
    let names = chain.first()?.names.clone();
    Some(ServerCertificate { names, issuers: chain.into_iter().map(|one| one.issuer).collect() })
}

/// Only granted memberships count in the rules, also for a superuser (hba.c, `is_member`).
const ROLE: &str = "WITH RECURSIVE up(oid) AS (SELECT oid FROM pg_roles WHERE rolname::text = $1 \
      UNION SELECT m.roleid FROM up JOIN pg_auth_members m ON m.member = up.oid) \
    SELECT ARRAY(SELECT pg_get_userbyid(oid)::text FROM up), \
      CASE WHEN rolpassword IS NULL THEN '' WHEN rolpassword LIKE 'md5%' THEN 'md5' ELSE 'scram-sha-256' END \
    FROM pg_authid WHERE rolname::text = $1 AND rolcanlogin AND EXISTS (SELECT FROM pg_database \
      WHERE datname::text = $2)";

async fn role(session: &Session, arrival: &Arrival) -> Result<Option<LoginRole>> {
    // pg_roles masks every password, which then counts as one that suits all methods.
    let sql = ROLE.replace("pg_authid", if session.is_remote() { "pg_roles" } else { "pg_authid" });
    let rows = session.fetch(&sql, &[&arrival.user, &arrival.database]).await;
    let rows = rows.with_context(|| format!("could not read role \"{}\"", arrival.user))?;
    Ok(rows.first().map(|row| LoginRole { groups: row.get(0), encryption: row.get(1) }))
}
