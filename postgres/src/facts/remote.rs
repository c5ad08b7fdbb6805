//! What `check` has to know about a remote primary, beyond the facts of any server.

use pgleap_proto::agent::remote_obstacle::Kind;
use pgleap_proto::agent::{NodeQuery, RemoteFacts, RemoteObstacle, ServerFacts};
use pgleap_proto::node::{Capability, Node};
use pgleap_system::error::Result;

use super::capabilities;
use super::database::names;
use crate::remote::role_passwords;
use crate::sql::{self, Session};
use crate::{is_pgleaps_role, is_providers_database, is_providers_extension, is_providers_role};

const PROVIDER_ROLES: &str =
    concat!("SELECT rolname::text FROM pg_roles WHERE ", is_providers_role!(), " ORDER BY 1");
const PROVIDER_DATABASES: &str = concat!(
    "SELECT datname::text FROM pg_database WHERE datname <> 'template0' AND ",
    is_providers_database!(),
    " ORDER BY 1"
);
pub(super) const PROVIDER_EXTENSIONS: &str =
    concat!("SELECT extname::text FROM pg_extension WHERE ", is_providers_extension!());

const ROLES: &str = concat!(
    "SELECT rolname::text, rolcanlogin FROM pg_roles WHERE rolname !~ '^pg_' AND NOT ",
    is_providers_role!(),
    " AND NOT ",
    is_pgleaps_role!(),
    " ORDER BY 1"
);

/// From PostgreSQL 16 on, a membership need not allow `SET ROLE`.
const UNJOINED_OWNERS: &str = concat!(
    "SELECT rolname::text FROM pg_roles WHERE oid IN (SELECT refobjid FROM pg_shdepend WHERE deptype = 'o')
     AND NOT (pg_has_role(oid, 'USAGE') AND pg_has_role(oid,
       CASE WHEN current_setting('server_version_num')::int < 160000 THEN 'MEMBER' ELSE 'SET' END)) AND NOT ",
    is_providers_role!(),
    " ORDER BY 1"
);

/// Conditions on a row `c` of `pg_class`. `is_providers`: the login cannot act as its owner, and no grant changes that.
const OBSTACLES: [(Kind, &str); 8] = [
    (Kind::ProviderRelations, "is_providers AND NOT is_member"),
    (Kind::ExtensionTables, "is_providers AND is_member AND relkind = 'r'"),
    (
        Kind::RevokedPrivileges,
        "relkind = 'r' AND pg_has_role(relowner, 'USAGE') AND NOT (has_schema_privilege(relnamespace, 'USAGE')
           AND has_table_privilege(relowner, c.oid, 'SELECT') AND has_table_privilege(relowner, c.oid, 'INSERT'))",
    ),
    (
        Kind::OwnersWithoutUsage,
        "relkind = 'r' AND relpersistence = 'p' AND NOT is_providers
           AND NOT has_schema_privilege(relowner, relnamespace, 'USAGE')",
    ),
    (Kind::ForcedRowSecurity, "relrowsecurity AND relforcerowsecurity AND NOT is_providers"),
    (
        Kind::ReplicaTriggers,
        concat!(
            "c.oid IN (SELECT tgrelid FROM pg_trigger WHERE tgenabled IN ('A', 'R') AND NOT ",
            crate::is_pgleaps_trigger!(),
            ")"
        ),
    ),
    (
        Kind::PartitionedReferences,
        "c.oid IN (SELECT confrelid FROM pg_constraint JOIN pg_partitioned_table ON partrelid = conrelid)",
    ),
    (
        Kind::VolatileViews,
        "relkind = 'm' AND EXISTS (SELECT FROM pg_rewrite, regexp_matches(ev_action::text, 'funcid ([0-9]+)', 'g') AS id
           JOIN pg_proc p ON p.oid = id[1]::oid WHERE ev_class = c.oid AND provolatile = 'v')",
    ),
];

const RELATIONS: &str = concat!(
    "SELECT c.oid::regclass::text FROM pg_class c, LATERAL (SELECT
       EXISTS (SELECT FROM pg_depend WHERE classid = c.tableoid AND objid = c.oid AND deptype = 'e') AS is_member,
       NOT pg_has_role(relowner, 'USAGE') AND relowner IN (SELECT oid FROM pg_roles WHERE ",
    is_providers_role!(),
    ") AS is_providers) AS facts WHERE c.oid >= 16384 AND relkind IN ('r', 'p', 'm', 'S') AND relpersistence <> 't'"
);

const USER_MAPPINGS: &str = "SELECT DISTINCT srvname::text FROM pg_user_mappings ORDER BY 1";

async fn obstacles(session: &Session, database: &str) -> Result<Vec<RemoteObstacle>> {
    let queries = OBSTACLES
        .map(|(kind, condition)| (kind, format!("{RELATIONS} AND {condition} ORDER BY 1 LIMIT 1000")));
    let mut found = Vec::new();
    for (kind, sql) in queries.into_iter().chain([(Kind::UserMappings, USER_MAPPINGS.to_owned())]) {
        let names: Vec<String> = super::query(session, &sql).await?.iter().map(|row| row.get(0)).collect();
        found.extend((!names.is_empty()).then(|| RemoteObstacle {
            kind: kind.into(),
            database: database.to_owned(),
            names,
        }));
    }
    Ok(found)
}

/// Removes the provider's databases and sessions, and reports the timeout that the login has outside the agent's sessions.
pub(super) async fn adapt(session: &Session, facts: &mut ServerFacts) -> Result<()> {
    let (databases, roles) =
        (names(session, PROVIDER_DATABASES).await?, names(session, PROVIDER_ROLES).await?);
    let timeout =
        names(session, "SELECT reset_val FROM pg_settings WHERE name = 'statement_timeout'").await?;
    facts.settings.insert("statement_timeout".to_owned(), timeout.concat());
    facts.databases.retain(|database| !databases.contains(&database.name));
    facts.sessions.retain(|client| !roles.contains(&client.user));
    Ok(())
}

/// Probes a primary.
pub async fn read(
    node: &Node,
    session: &Session,
    query: &NodeQuery,
    server: &ServerFacts,
) -> Result<RemoteFacts> {
    let roles = super::query(session, ROLES).await?;
    let mut facts = RemoteFacts {
        roles: roles.iter().map(|row| row.get(0)).collect(),
        provider_roles: names(session, PROVIDER_ROLES).await?,
        provider_databases: names(session, PROVIDER_DATABASES).await?,
        unjoined_owners: names(session, UNJOINED_OWNERS).await?,
        extensions: names(session, "SELECT name::text FROM pg_available_extensions").await?,
        start_time: names(session, "SELECT extract(epoch FROM pg_postmaster_start_time())::text")
            .await?
            .concat(),
        ..RemoteFacts::default()
    };
    match role_passwords::read(node) {
        Ok(known) => {
            let logins = roles.iter().filter(|row| row.get(1)).map(|row| row.get::<_, String>(0));
            facts.without_password =
                logins.filter(|role| *role != node.superuser && !known.contains_key(role)).collect();
            // The new cluster's roles may have other passwords before the start.
            if !query.expect_absent
                && let Err(error) = role_passwords::verify(node, session).await
            {
                facts.passwords_error = error.message.clone();
            }
        }
        Err(error) => facts.passwords_error = error.to_string(),
    }
    let open = server.databases.iter().filter(|one| one.allow_connections && one.connect_error.is_empty());
    let first = open.clone().find(|one| !one.is_template).map_or("postgres", |one| one.name.as_str());
    probe(node, first, query, &mut facts).await?;
    for database in open {
        let session = sql::connect(node, &database.name).await?;
        if !lacks(&facts, Capability::Origins) && !database.is_template {
            facts.denied.extend(capabilities::denied_origins(&session, &database.name).await?);
        }
        facts.provider_extensions.extend(names(&session, PROVIDER_EXTENSIONS).await?);
        if query.expect_absent {
            let rows = super::query(&session, &format!("{RELATIONS} AND NOT is_member ORDER BY 1 LIMIT 100"))
                .await?;
            let relations = rows.iter().map(|row| row.get::<_, &str>(0));
            facts.contents.extend(relations.map(|name| format!("{name} in database \"{}\"", database.name)));
        }
        facts.obstacles.extend(obstacles(&session, &database.name).await?);
    }
    facts.provider_extensions.sort();
    facts.provider_extensions.dedup();
    Ok(facts)
}

fn lacks(facts: &RemoteFacts, capability: Capability) -> bool {
    facts.denied.iter().any(|denied| denied.capability() == capability)
}

async fn probe(node: &Node, database: &str, query: &NodeQuery, facts: &mut RemoteFacts) -> Result<()> {
    let session = sql::connect(node, database).await?;
    facts.denied = capabilities::denied(&session, database).await?;
    if !lacks(facts, Capability::Subscriptions) {
        for target in node.remote_login().iter().chain(&query.reach) {
            facts.outbound.push(capabilities::outbound(&session, target).await?);
        }
    }
    Ok(())
}
