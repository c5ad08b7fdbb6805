//! Transaction IDs and OIDs do not go backwards in a switchover.

use pgleap_proto::traffic::Side;

use crate::pair::{Pair, other};
use crate::postgres::Cluster;
use crate::scenario;

/// Consumes values in a way that leaves nothing to replicate.
fn consume(server: &Cluster, count: u32) {
    let rolled_back = "PERFORM txid_current(), lo_create(0); ROLLBACK;";
    server.sql("app", &format!("DO $$ BEGIN FOR i IN 1..{count} LOOP {rolled_back} END LOOP; END $$"));
}

/// What an application gets: a transaction ID and the OID of a large object.
fn next(server: &Cluster) -> [u64; 2] {
    let row = server.sql("app", "SELECT txid_current(), lo_create(0)");
    let (xid, oid) = row.trim().split_once('|').unwrap();
    [xid, oid].map(|value| value.parse().unwrap())
}

#[test]
fn target_continues_after_the_last_values_of_the_source() {
    scenario("counters::target_continues_after_the_last_values_of_the_source", async || {
        let pair = Pair::new(15, 18).await;
        // In the rollback, the source overtakes the lead that the preparation has given the target.
        for (source, before, after) in [(Side::Old, 15_000, 0), (Side::New, 0, 15_000)] {
            let token = pair.token();
            consume(pair.server(source), before);
            pair.arm(&token, source).await.unwrap();
            consume(pair.server(source), after);
            let last = next(pair.server(source));
            let fenced = pair.fence(&token, 60_000).await.unwrap();
            let settled = pair.settle(&token, &fenced).await.unwrap();
            pair.seal(&token, fenced.lsn).await.unwrap();
            pair.lead(&token, other(source)).await.unwrap();
            let first = next(pair.server(other(source)));
            assert!(first[0] > last[0] && first[1] > last[1], "{first:?} follows {last:?}");
            pair.follow(&token, source, &settled.positions).await.unwrap();
        }
    });
}
