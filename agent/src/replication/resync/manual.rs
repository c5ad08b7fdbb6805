//! `pgleap ddl`: shows the statements that are left to the operator, replays one again, or marks it as done.

use pgleap_common::statements::ddl::outcome::{FAILED, LOST};
use pgleap_proto::agent::{DdlAction, DdlReply, DdlStatement, NodeDdlRequest};
use pgleap_system::error::{Code, Result, StepError, required};

use super::maintenance;
use super::tasks::Tasks;

/// The reply has to fit into one message.
const MAX_STATEMENTS: usize = 50;

/// The other rows stand for tasks, or for tables that lack rows. Marking them as done would hide that.
const LIST: &str = "
    SELECT id::text, coalesce(role::text, ''), coalesce(settings ->> 'search_path', ''),
      CASE WHEN (tag, outcome) = ('MAINTENANCE', 'pending') THEN 'later' ELSE coalesce(outcome, '') END,
      CASE WHEN $1 = '' AND length(statement) > 2000 THEN left(statement, 2000) || ' ...'
        ELSE coalesce(nullif(statement, ''), concat_ws(' ', '-- The text is unknown:', tag, facts ->> 'object')) END
    FROM {schema}.ddl
    WHERE tag NOT IN ('GAP', 'RESYNC', 'COMPARE', 'DEFINITION', 'INSERT', 'TRUNCATE')
      AND CASE $1 WHEN '' THEN outcome <> 'done' ELSE id::text = $1 END
    ORDER BY at LIMIT 50";

const DONE: &str =
    "UPDATE {schema}.ddl SET outcome = 'done' WHERE id::text = $1 AND outcome <> 'later' RETURNING 1";
/// For a statement at which the apply worker has stopped, and which therefore has no row yet.
const SKIP: &str = "
    INSERT INTO {schema}.by_hand SELECT $1::text::uuid WHERE NOT EXISTS (SELECT FROM {schema}.by_hand \
      WHERE id::text = $1)";

/// A statement can be replayed out of order unless it comes with rows, or a later one has changed the same object.
const TAKE: &str = "
    DELETE FROM {schema}.ddl AS entry
    WHERE id::text = $1 AND strpos(outcome, $2) = 1 AND outcome <> $3 AND problem IS NULL
      AND NOT facts ?| '{empty, keep_readers, tables}' AND tag <> 'MAINTENANCE'
      AND NOT EXISTS (SELECT FROM {schema}.ddl WHERE outcome = 'done' AND at > entry.at
        AND {schema}.affected(facts) && {schema}.affected(entry.facts))
    RETURNING to_jsonb(entry)::text";
/// The table's trigger runs the statement with the privileges of its role.
const REPLAY: &str =
    "INSERT INTO {schema}.ddl SELECT * FROM jsonb_populate_record(NULL::{schema}.ddl, $1::text::jsonb)";

/// Returns the statements as they are afterwards.
pub async fn run(request: &NodeDdlRequest) -> Result<DdlReply> {
    let node = required(&request.node, "node")?;
    let cluster = required(&request.cluster, "cluster")?;
    let action = request.action();
    let purpose = if action == DdlAction::Run { "run the script" } else { "show or resolve DDL" };
    if action == DdlAction::Run && cluster.has_remote() {
        return Err(refusal(
            "cannot run a script on one cluster, because the operation has a remote node",
            "Run its statements on the cluster that accepts writes, or after the operation.",
        ));
    }
    let mut statements = Vec::new();
    for one in cluster.databases.iter().filter(|one| ["", &one.database].contains(&request.database.as_str()))
    {
        let connect = || Tasks::require(node, &one.database, &cluster.tag, purpose);
        let mut id = request.id.clone();
        // Users' code may run in the first session, so it is not used again.
        match action {
            DdlAction::Show | DdlAction::Poll | DdlAction::History => {}
            DdlAction::Cancel => maintenance::cancel(&connect().await?, &id).await?,
            DdlAction::Run => {
                id = maintenance::add(&subscriber(connect().await?).await?, &request.script).await?
            }
            DdlAction::Retry | DdlAction::Done => {
                resolve(&subscriber(connect().await?).await?, action, &id).await?
            }
        }
        let tasks = connect().await?;
        let mut found = Vec::new();
        if action == DdlAction::History || !id.is_empty() {
            found = maintenance::list(&tasks, node, &id).await?;
        }
        if found.is_empty() && matches!(action, DdlAction::Show | DdlAction::Retry | DdlAction::Done) {
            found = list(&tasks, &id).await?;
        }
        statements.extend(found);
    }
    statements.truncate(MAX_STATEMENTS);
    Ok(DdlReply { statements })
}

async fn subscriber(tasks: Tasks) -> Result<Tasks> {
    if !tasks.select::<bool>("is_subscriber()", &[]).await? {
        return Err(refusal("the subscription is not enabled", "Follow \"pgleap status\" first."));
    }
    Ok(tasks)
}

async fn list(tasks: &Tasks, id: &str) -> Result<Vec<DdlStatement>> {
    let statement = |row: &tokio_postgres::Row| DdlStatement {
        database: tasks.database.clone(),
        id: row.get(0),
        role: row.get(1),
        search_path: row.get(2),
        outcome: row.get(3),
        statement: row.get(4),
        ..DdlStatement::default()
    };
    Ok(tasks.query(LIST, &[&id]).await?.iter().map(statement).collect())
}

async fn resolve(tasks: &Tasks, action: DdlAction, id: &str) -> Result<()> {
    match (action, list(tasks, id).await?.pop().map(|found| found.outcome).as_deref()) {
        (_, Some("done" | "")) => Ok(()),
        (_, Some("later")) => {
            Err(refusal("the agent is running the statement", "Wait until it has completed."))
        }
        (DdlAction::Done, found) => {
            tasks.query(if found.is_some() { DONE } else { SKIP }, &[&id]).await.map(drop)
        }
        (_, None) => Err(refusal(
            "the statement has not been applied yet",
            "Fix the cause. The apply worker retries it every few seconds.",
        )),
        (_, Some(_)) => {
            for sql in [
                "BEGIN",
                "SET LOCAL session_replication_role = replica",
                "SET LOCAL pgleap.local = off",
                "SET LOCAL lock_timeout = '5s'",
            ] {
                tasks.query(sql, &[]).await?;
            }
            let entry = tasks.query(TAKE, &[&id, &FAILED, &LOST]).await?.pop().ok_or_else(|| {
                refusal(
                    "the statement cannot be replayed, or a later one has changed the same object",
                    "Make the change on the subscriber yourself, and then run \"pgleap ddl done\".",
                )
            })?;
            tasks.query(REPLAY, &[&entry.get::<_, &str>(0)]).await?;
            tasks.query("COMMIT", &[]).await.map(drop)
        }
    }
}

fn refusal(message: &str, hint: &str) -> StepError {
    StepError::new(Code::DdlNotResolved, message).with_hint(hint)
}
