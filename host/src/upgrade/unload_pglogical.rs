//! Takes pglogical out of `shared_preload_libraries`, which the new cluster has inherited from PostgreSQL 9.6.

use pgleap_common::patroni::PATCH;
use pgleap_postgres::sql;
use pgleap_proto::node::Node;
use pgleap_system::context::Context;
use pgleap_system::error::{Result, WithContext};
use serde_json::{Value, json};

use crate::fence::schedulers::stem;
use crate::patroni::rest;
use crate::pg::auto_conf;

const SETTING: &str = "shared_preload_libraries";

/// Makes a running node start without pglogical the next time. It changes the setting where the node has it from.
pub async fn run(cx: &Context, node: &Node) -> Result<()> {
    let context = || format!("could not remove pglogical from {SETTING} of node {}", node.name);
    if let Some(patroni) = &node.patroni {
        let rest = rest(&cx.config, patroni)?;
        let dynamic: Value = rest.get("/config").await.with_context(context)?;
        if let Some(list) = dynamic["postgresql"]["parameters"][SETTING].as_str().and_then(without_pglogical)
        {
            let patch = json!({"postgresql": {"parameters": {"shared_preload_libraries": list}}});
            rest.change(PATCH, "/config", &patch).await.map(drop).with_context(context)?;
        }
    }
    let last = "SELECT sourcefile, setting FROM pg_file_settings WHERE lower(name) = 'shared_preload_libraries' \
                ORDER BY seqno DESC LIMIT 1";
    let row = sql::connect_any(node).await?.query_opt(last, &[]).await.with_context(context)?;
    let Some(row) = row else { return Ok(()) };
    let Some(list) = without_pglogical(row.get(1)) else { return Ok(()) };
    auto_conf::edit_file(cx.confine(row.get(0))?, &[(SETTING, Some(list.as_str()))])?;
    cx.report.log("pgleap", format!("node {} will not load pglogical after its next restart", node.name));
    Ok(())
}

/// `None` if the list does not name it.
fn without_pglogical(list: &str) -> Option<String> {
    let all = Vec::from_iter(list.split(',').map(str::trim));
    let kept = Vec::from_iter(all.iter().copied().filter(|name| stem(name.trim_matches('"')) != "pglogical"));
    (kept.len() < all.len()).then(|| kept.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_pglogical_is_removed() {
        assert_eq!(without_pglogical("a,\"$libdir/pglogical\", b").as_deref(), Some("a, b"));
        assert_eq!(without_pglogical("pglogical").as_deref(), Some(""));
        assert_eq!(without_pglogical("pglogical_ticker"), None);
    }
}
