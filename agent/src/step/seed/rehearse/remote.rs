//! Rehearses the copy of a remote node: into a scratch cluster, or into a scratch database of a remote target.

use futures::future::OptionFuture;
use pgleap_host::upgrade::sample_rows;
use pgleap_host::upgrade::scratch::Scratch;
use pgleap_postgres::sql::{self, ident};
use pgleap_proto::node::{Conninfo, Node, Remote};
use pgleap_proto::step::Rehearse;
use pgleap_proto::traffic::Locale;
use pgleap_proto::workload::{Trial, TrialResult};
use pgleap_system::context::{Context, REHEARSAL};
use pgleap_system::deletions::{Evidence, Statement};
use pgleap_system::error::{Code, Result, WithCode, WithContext, required};

use super::copy::execute;
use crate::replication::copy::remote::instance::{self, Instance, SCRATCH};
use crate::replication::copy::{configuration, remote, schema};
use crate::replication::globals::{self, Claim};
use crate::workload::trial;

struct Dump {
    database: String,
    /// Of `CREATE DATABASE`.
    options: String,
    statements: String,
}

pub(super) async fn rehearse(cx: &Context, params: &Rehearse, source: &Node) -> Result<Option<TrialResult>> {
    let (node, upstream) = (required(&params.node, "node")?, required(&params.upstream, "upstream")?);
    let source =
        &if source.host == node.host { source.clone() } else { from_other_host(source, node, upstream) };
    let locale = params.copy.as_ref().and_then(|options| options.locale.as_ref());
    // Before the roles, so that those include every owner.
    let dumps = Box::pin(dump_all(cx, source, node, locale)).await.with_code(Code::SchemaRestoreFailed)?;
    let wanted = params.trial.as_deref();
    let outcome = if node.is_remote() {
        Box::pin(on_target(cx, source, node, &dumps, wanted)).await
    } else {
        Box::pin(on_scratch(cx, (source, upstream), node, &dumps, wanted)).await
    };
    let removed = Box::pin(clean_up(cx, node)).await;
    outcome.and_then(|result| removed.map(|()| result)).or_code(Code::SchemaRestoreFailed)
}

pub(super) async fn clean_up(cx: &Context, node: &Node) -> Result<()> {
    if !node.is_remote() {
        Scratch::of(cx, node, &node.superuser)?.remove(cx).await?;
    } else if Claim::load(&cx.config.state_dir, REHEARSAL, node)?.is_some() {
        Instance::lock(cx, node).await?;
    }
    Ok(())
}

/// The source with the login, files and programs that the host of `node` has.
fn from_other_host(source: &Node, node: &Node, login: &Conninfo) -> Node {
    let Conninfo { user, passfile, sslmode, sslrootcert, .. } = login.clone();
    Node {
        host: node.host.clone(),
        bin_dir: node.bin_dir.clone(),
        environment: node.environment.clone(),
        superuser: user,
        remote: Some(Box::new(Remote { passfile, sslmode, sslrootcert, ..Remote::default() })),
        ..source.clone()
    }
}

async fn dump_all(cx: &Context, source: &Node, node: &Node, locale: Option<&Locale>) -> Result<Vec<Dump>> {
    let wanted = schema::Wanted { tag: SCRATCH, major: node.major, is_supplement: false, added_members: &[] };
    let (databases, mut dumps) = (instance::databases(&sql::connect_any(source).await?).await?, Vec::new());
    for database in &databases {
        cx.report.progress(dumps.len() as u64, databases.len() as u64, "databases dumped", database);
        let mut attempt = 1;
        let dump = loop {
            match schema::dump_for_copy(source, database, wanted, &cx.config.state_dir, false).await {
                // Concurrent DDL can make a dump fail.
                Err(_) if attempt < super::DUMP_ATTEMPTS => attempt += 1,
                dump => break dump?.schema.unwrap_or_default(),
            }
        };
        let options = configuration::options_of(&dump, locale);
        dumps.push(Dump { database: database.clone(), options, statements: dump.statements });
    }
    Ok(dumps)
}

async fn on_target(
    cx: &Context,
    source: &Node,
    node: &Node,
    dumps: &[Dump],
    wanted: Option<&Trial>,
) -> Result<Option<TrialResult>> {
    let mut parts = Vec::new();
    let instance = Instance::lock(cx, node).await?;
    let mut claim = instance.claim(REHEARSAL).await?;
    globals::copy_for_rehearsal(source, node, Some(&mut claim)).await?;
    for (done, Dump { database, options, statements }) in (0..).zip(dumps) {
        cx.report.progress(done, dumps.len() as u64, "databases restored", database);
        if claim.found_databases.contains_key(database) {
            instance.check_locale(database, options, statements).await?;
        }
        instance.provide_scratch(&claim, options).await?;
        schema::restore(node, SCRATCH, statements)
            .await
            .with_context(|| format!("database \"{database}\""))?;
        if let Some(wanted) = wanted {
            parts.push(Box::pin(trial::in_database(node, SCRATCH, database, wanted)).await?);
        }
    }
    OptionFuture::from(wanted.map(|wanted| trial::complete(node, wanted, parts))).await.transpose()
}

async fn on_scratch(
    cx: &Context,
    (source, upstream): (&Node, &Conninfo),
    node: &Node,
    dumps: &[Dump],
    wanted: Option<&Trial>,
) -> Result<Option<TrialResult>> {
    let (scratch, facts) =
        (Scratch::of(cx, node, &node.superuser)?, remote::configuration::read(source).await?);
    let libraries = facts.settings.iter().find(|setting| setting.name == "shared_preload_libraries");
    scratch.prepare(cx).await?;
    scratch.make(cx, &facts.origin.encoding).await?;
    scratch.start_normally(libraries.map_or("", |setting| &setting.value)).await?;
    globals::copy_for_rehearsal(source, &scratch.node, None).await?;
    let prepare =
        [format!("CREATE DATABASE {SCRATCH}"), "ALTER DATABASE template1 IS_TEMPLATE false".to_owned()];
    execute(&scratch.node, "postgres", &prepare).await?;
    let mut failing = Vec::new();
    for (done, Dump { database, options, statements }) in (0..).zip(dumps) {
        cx.report.progress(done, dumps.len() as u64, "databases restored", database);
        let replace = [
            format!("{} {} WITH (FORCE)", Statement::DropDatabase.sql(Evidence::Scratch), ident(database)),
            format!("CREATE DATABASE {} TEMPLATE template0 {options}", ident(database)),
        ];
        execute(&scratch.node, SCRATCH, &replace).await?;
        schema::restore(&scratch.node, database, statements)
            .await
            .with_context(|| format!("database \"{database}\""))?;
        let found = sample_rows::failures(cx, (node, upstream), &scratch, database).await?;
        failing.extend(found.into_iter().map(|failure| format!("{failure} (database \"{database}\")")));
    }
    super::check_sample_rows(node, &failing)?;
    OptionFuture::from(wanted.map(|wanted| Box::pin(trial::run(&scratch.node, wanted)))).await.transpose()
}
