//! An agent that exits at a bad moment, and a coordinator that comes too late.

use pgleap_host::fence;
use pgleap_postgres::sql;
use pgleap_proto::Lsn;
use pgleap_proto::traffic::Side;
use pgleap_system::error::Code;

use crate::client::is_kept_out;
use crate::pair::{OPERATION, Pair, TAG, other};
use crate::support::eventually;
use crate::{scenario, switch};

#[test]
fn unsealed_fence_is_lifted_after_timeout_or_restart_sealed_one_stays() {
    let test = "crash::unsealed_fence_is_lifted_after_timeout_or_restart_sealed_one_stays";
    scenario(test, async || {
        let mut pair = Pair::new(15, 18).await;
        // The time limit expires.
        let token = pair.token();
        pair.arm(&token, Side::Old).await.unwrap();
        let fenced = pair.fence(&token, 1_500).await.unwrap();
        assert!(is_kept_out(&pair.old.node).await);
        pair.settle(&token, &fenced).await.unwrap();
        eventually("the fence is lifted", async || !is_kept_out(&pair.old.node).await).await;
        let late = pair.seal(&token, fenced.lsn).await.unwrap_err();
        assert!(late.is(Code::AttemptExpired), "{late}");
        pair.abort(&token, Side::New, Side::Old).await.unwrap();
        pair.abort(&token, Side::Old, Side::Old).await.unwrap();

        // The agent is gone before the seal.
        let token = pair.token();
        pair.arm(&token, Side::Old).await.unwrap();
        let fenced = pair.fence(&token, 600_000).await.unwrap();
        assert!(is_kept_out(&pair.old.node).await);
        pair.restart_agent();
        eventually("the fence is lifted at the start", async || !is_kept_out(&pair.old.node).await).await;
        let void = pair.seal(&token, fenced.lsn).await.unwrap_err();
        assert!(void.is(Code::AttemptExpired) && void.message.contains("not prepared"), "{void}");
        pair.abort(&token, Side::New, Side::Old).await.unwrap();

        // Its machine reboots: only the coordinator opens the node, since the disk might be an image from
        // before a seal.
        let token = pair.token();
        pair.arm(&token, Side::Old).await.unwrap();
        let fenced = pair.fence(&token, 600_000).await.unwrap();
        for note in std::fs::read_dir(pair.place.memory()).unwrap() {
            std::fs::remove_file(note.unwrap().path()).unwrap();
        }
        pair.restart_agent();
        let void = pair.seal(&token, fenced.lsn).await.unwrap_err();
        assert!(void.is(Code::AttemptExpired) && void.message.contains("not prepared"), "{void}");
        pair.abort(&token, Side::New, Side::Old).await.unwrap();
        assert!(is_kept_out(&pair.old.node).await);
        pair.abort(&token, Side::Old, Side::Old).await.unwrap();
        assert!(!is_kept_out(&pair.old.node).await);

        // After the seal.
        pair.old.sql("app", "INSERT INTO t (v) VALUES ('last')");
        let token = pair.token();
        let (fenced, positions) = pair.decide(&token, Side::Old).await.unwrap();
        pair.restart_agent();
        assert!(fence::is_fenced(&pair.old.node).await.unwrap());
        // Restored from an image that was taken between fence and seal.
        let record = pair.place.config.state_dir.join("fences").join(format!("{OPERATION}.json"));
        let image =
            std::fs::read_to_string(&record).unwrap().replace(r#""sealed": true"#, r#""sealed": false"#);
        assert!(image.contains(r#""sealed": false"#), "{image}");
        std::fs::write(&record, image).unwrap();
        pair.restart_agent();
        // Waits for a lift that is in progress.
        pair.seal(&token, fenced.lsn).await.unwrap_err();
        pair.lead(&token, Side::New).await.unwrap();
        assert!(is_kept_out(&pair.old.node).await && !is_kept_out(&pair.new.node).await);
        pair.follow(&token, Side::Old, &positions).await.unwrap();
        assert_eq!(std::fs::read_dir(pair.place.config.state_dir.join("fences")).unwrap().count(), 0);
        pair.new.sql("app", "INSERT INTO t (v) VALUES ('new')");
        pair.old.until("app", "SELECT count(*) = 2 FROM t");
    });
}

/// The workers of disabled subscriptions are still there at the decision, unless they are in a transaction.
#[test]
fn rows_written_to_an_unlogged_table_before_the_fence_need_consent() {
    scenario("crash::rows_written_to_an_unlogged_table_before_the_fence_need_consent", async || {
        let pair = Pair::new(15, 18).await;
        pair.old.sql("app", "CREATE UNLOGGED TABLE locks (id int PRIMARY KEY)");
        for (write, needs_empty, is_refused) in
            [("SELECT", true, false), ("INSERT INTO locks VALUES (1)", true, true), ("SELECT", false, false)]
        {
            let token = pair.token();
            pair.arm(&token, Side::Old).await.unwrap();
            pair.old.sql("app", write);
            let fenced = pair.fence(&token, 600_000).await.unwrap();
            pair.settle(&token, &fenced).await.unwrap();
            match pair.seal_with(&token, fenced.lsn, needs_empty).await {
                Ok(()) => assert!(!is_refused),
                Err(error) => assert!(
                    is_refused
                        && error.is(Code::UnloggedTableNotEmpty)
                        && error.message.contains("public.locks"),
                    "{error}"
                ),
            }
            for side in [Side::New, Side::Old] {
                pair.abort(&token, side, Side::Old).await.unwrap();
            }
        }
    });
}

#[test]
fn apply_workers_end_after_the_decision_and_apply_nothing_before() {
    scenario("crash::apply_workers_end_after_the_decision_and_apply_nothing_before", async || {
        let pair = Pair::new(15, 18).await;
        for source in [Side::Old, Side::New] {
            let (from, to) = (pair.server(source), pair.server(other(source)));
            for in_transaction in [false, true] {
                let late = format!("{source:?} {in_transaction}");
                let write = format!("SET transaction_read_only = off; INSERT INTO t (v) VALUES ('{late}')");
                let (token, holder) = (pair.token(), sql::connect(&to.node, "app").await.unwrap());
                pair.arm(&token, source).await.unwrap();
                let fenced = pair.fence(&token, 600_000).await.unwrap();
                if in_transaction {
                    let confirmed = format!(
                        "SELECT bool_and(confirmed_flush_lsn >= '{}') FROM pg_replication_slots, \
                         pg_logical_emit_message(true, 'test', '') WHERE active",
                        Lsn(fenced.lsn)
                    );
                    from.until("app", &confirmed);
                    holder.batch_execute("BEGIN; LOCK public.t IN SHARE MODE").await.unwrap();
                    from.sql("app", &write);
                    to.until("app", "SELECT count(*) > 0 FROM pg_locks WHERE NOT granted");
                }
                pair.settle(&token, &fenced).await.unwrap();
                if in_transaction {
                    holder.batch_execute("ROLLBACK").await.unwrap();
                } else {
                    from.sql("app", &write);
                }
                let error = pair.seal(&token, fenced.lsn).await.unwrap_err();
                assert!(error.is(Code::WritesBehindFence), "{late}: {error}");
                let count = format!("SELECT count(*) FROM t WHERE v = '{late}'");
                assert_eq!(to.sql("app", &count).trim(), "0", "{late}");
                pair.abort(&token, other(source), source).await.unwrap();
                pair.abort(&token, source, source).await.unwrap();
                to.until("app", &format!("SELECT ({count}) = 1"));
            }
            pair.switch(source).await;
            to.until("app", "SELECT count(pid) = 0 FROM pg_stat_subscription");
        }
    });
}

#[test]
fn late_write_that_was_applied_does_not_come_back() {
    scenario("crash::late_write_that_was_applied_does_not_come_back", async || {
        let pair = Pair::new(15, 18).await;
        let (token, holder) = (pair.token(), sql::connect(&pair.new.node, "app").await.unwrap());
        pair.arm(&token, Side::Old).await.unwrap();
        let fenced = pair.fence(&token, 600_000).await.unwrap();
        // Settle blocks where it disables the subscriptions.
        holder.batch_execute("BEGIN; SELECT FROM pg_subscription FOR UPDATE").await.unwrap();
        let late = async {
            let waits = "SELECT count(*) > 0 FROM pg_locks WHERE NOT granted";
            eventually("Settle waits", async || holder.query_one(waits, &[]).await.unwrap().get(0)).await;
            pair.old.sql("app", "SET transaction_read_only = off; INSERT INTO t (id, v) VALUES (-1, 'late')");
            pair.new.until("app", "SELECT count(*) = 1 FROM t");
            holder.batch_execute("ROLLBACK").await.unwrap();
        };
        let (settled, ()) = tokio::join!(pair.settle(&token, &fenced), late);
        let applied = pair.new.sql("app", "SELECT max(local_lsn) FROM pg_replication_origin_status");
        let applied: Lsn = applied.trim().parse().unwrap();
        assert!(settled.unwrap().positions.iter().all(|at| Lsn(at.lsn) >= applied));
    });
}

#[test]
fn write_on_a_fenced_node_prevents_the_decision() {
    scenario("crash::write_on_a_fenced_node_prevents_the_decision", async || {
        let pair = Pair::new(15, 18).await;
        let token = pair.token();
        pair.arm(&token, Side::Old).await.unwrap();
        let fenced = pair.fence(&token, 600_000).await.unwrap();
        pair.settle(&token, &fenced).await.unwrap();
        // The operator, over the local socket: may read, and insists on writing.
        assert_eq!(pair.old.sql("app", "SHOW transaction_read_only").trim(), "on");
        pair.old.sql("app", "SET transaction_read_only = off; INSERT INTO t (v) VALUES ('behind')");
        let error = pair.seal(&token, fenced.lsn).await.unwrap_err();
        assert!(error.is(Code::WritesBehindFence), "{error}");
        pair.abort(&token, Side::New, Side::Old).await.unwrap();
        pair.abort(&token, Side::Old, Side::Old).await.unwrap();
        pair.new.until("app", "SELECT count(*) = 1 FROM t");
        // A prepared transaction could still be committed.
        pair.old.sql("app", "BEGIN; INSERT INTO t (v) VALUES ('p'); PREPARE TRANSACTION 'forgotten'");
        let error = pair.arm(&pair.token(), Side::Old).await.unwrap_err();
        assert!(error.is(Code::PreparedTransactions) && error.message.contains("forgotten"), "{error}");
        pair.old.sql("app", "ROLLBACK PREPARED 'forgotten'");
        // A fence that was overwritten.
        let token = pair.token();
        pair.arm(&token, Side::Old).await.unwrap();
        let fenced = pair.fence(&token, 600_000).await.unwrap();
        pair.settle(&token, &fenced).await.unwrap();
        std::fs::write(crate::pair::hba(&pair.old), "local all all trust\nhost all all all trust\n").unwrap();
        let error = pair.seal(&token, fenced.lsn).await.unwrap_err();
        assert!(error.is(Code::AttemptFenceOverwritten) && error.detail.contains("is open"), "{error}");
        pair.abort(&token, Side::New, Side::Old).await.unwrap();
        let aborted = pair.abort(&token, Side::Old, Side::Old).await.unwrap();
        assert!(aborted.notes.iter().any(|note| note.contains("pgleap-replaced")), "{aborted:?}");
        switch::assert_open(&pair, Side::Old).await;
    });
}

/// By a session that made itself read-write; on both majors, which decode it in different ways.
#[test]
fn local_writes_are_counted_and_block_switchover() {
    let test = "crash::local_writes_are_counted_and_block_switchover";
    scenario(test, async || {
        let pair = Pair::new(15, 18).await;
        for follower in [Side::New, Side::Old] {
            let (here, there) = (pair.server(follower), pair.server(other(follower)));
            there.sql("app", "INSERT INTO t (v) SELECT 'replicated' FROM generate_series(1, 50)");
            let rows = if follower == Side::New { 50 } else { 100 };
            here.until("app", &format!("SELECT count(*) = {rows} FROM t"));
            here.sql("app", "SET transaction_read_only = off; INSERT INTO t VALUES (-1, 'a'), (-2, 'b')");
            let name = format!("{TAG}{}_0", if follower == Side::New { "_r" } else { "" });
            let slot = |what: &str| {
                here.sql(
                    "app",
                    &format!("SELECT {what} FROM pg_replication_slots WHERE slot_name = '{name}'"),
                )
            };
            let before = slot("confirmed_flush_lsn");
            for _ in 0..2 {
                let idle = pgleap_agent::switchover::advance_idle(&pair.cluster, &here.node, follower).await;
                let local_rows = idle.unwrap().local_rows;
                let found =
                    local_rows.iter().map(|one| (one.database.as_str(), one.table.as_str(), one.rows));
                assert_eq!(found.collect::<Vec<_>>(), [("app", "public.t", 2)]);
            }
            assert_eq!(slot("confirmed_flush_lsn"), before);
            let refused = pair.arm(&pair.token(), other(follower)).await.unwrap_err();
            let rows = "2 rows of table public.t in database \"app\"";
            assert!(refused.is(Code::AttemptLocalWrites) && refused.message.contains(rows), "{refused}");
            // Reconciled manually.
            here.sql("app", "SET transaction_read_only = off; DELETE FROM t WHERE id < 0");
            slot("pg_replication_slot_advance(slot_name, pg_current_wal_lsn())");
            pair.switch(other(follower)).await;
        }
    });
}

/// What a slot has confirmed is on the disk only after the next checkpoint.
#[test]
fn writes_from_before_a_switchover_are_not_local_writes_after_a_crash() {
    scenario("crash::writes_from_before_a_switchover_are_not_local_writes_after_a_crash", async || {
        let pair = Pair::new(15, 18).await;
        let token = pair.token();
        pair.arm(&token, Side::Old).await.unwrap();
        // The server also saves a slot after each record of running transactions, which comes every 15 seconds.
        let state_file = format!("{}/pg_replslot/{TAG}_0/state", pair.old.node.data_dir);
        let saved = std::fs::read(&state_file).unwrap();
        let before = pair.old.sql("app", "SELECT pg_current_wal_insert_lsn()");
        pair.old.sql("app", "INSERT INTO t (v) SELECT 'client' FROM generate_series(1, 50)");
        let fenced = pair.fence(&token, 60_000).await.unwrap();
        let settled = pair.settle(&token, &fenced).await.unwrap();
        pair.seal(&token, fenced.lsn).await.unwrap();
        pair.lead(&token, Side::New).await.unwrap();
        pair.old.run("pg_ctl", &["-D", &pair.old.node.data_dir, "-m", "immediate", "-w", "-s", "stop"]);
        std::fs::write(&state_file, saved).unwrap();
        crate::fence::start(&pair.old);
        let back = format!(
            "SELECT confirmed_flush_lsn <= '{}' FROM pg_replication_slots WHERE slot_name = '{TAG}_0'",
            before.trim()
        );
        assert_eq!(pair.old.sql("app", &back).trim(), "t", "the slot is not back, so this proves nothing");
        pair.follow(&token, Side::Old, &settled.positions).await.unwrap();
        let idle = async || {
            pgleap_agent::switchover::advance_idle(&pair.cluster, &pair.old.node, Side::Old)
                .await
                .unwrap()
                .local_rows
        };
        // A local write counts, whatever else the slot contains. A heartbeat after it, as on a primary that
        // was opened manually, does not hide it.
        pair.old.sql("app", "SET transaction_read_only = off; INSERT INTO t VALUES (-1, 'a')");
        let beat = format!("UPDATE {TAG}.marker SET at = clock_timestamp() WHERE side = 'old'");
        pair.old.sql("app", &format!("SET transaction_read_only = off; {beat}"));
        assert_eq!(idle().await.iter().map(|one| one.rows).collect::<Vec<_>>(), [1]);
        pair.old.sql("app", "SET transaction_read_only = off; DELETE FROM t WHERE id < 0");
        pair.old.sql("app", &format!("SELECT pg_replication_slot_advance('{TAG}_0', pg_current_wal_lsn())"));
        assert_eq!(idle().await, []);
        pair.switch(Side::New).await;
    });
}

/// The agent's record of the fence is gone by then, so the database has to keep the sealed position.
#[test]
fn slot_that_moves_back_after_follow_has_no_local_writes() {
    scenario("crash::slot_that_moves_back_after_follow_has_no_local_writes", async || {
        let mut pair = Pair::new(15, 18).await;
        crate::handover::accept(&mut pair, &["consumers"], 30_000);
        // First the periodic advance finds the slot behind, then a switchover does.
        for (source, advance_first) in [(Side::Old, true), (Side::New, false)] {
            let server = pair.server(source);
            let slot = server.sql("app", "SELECT slot_name FROM pg_replication_slots WHERE database = 'app'");
            let slot = slot.trim();
            server.sql("app", &format!("SELECT pg_copy_logical_replication_slot('{slot}', 'before')"));
            server.sql("app", "INSERT INTO t (v) SELECT 'client' FROM generate_series(1, 50)");
            pair.switch(source).await;
            // A real crash has this effect only if nothing has written the slot to disk meanwhile.
            server.until(
                "app",
                &format!("SELECT NOT active FROM pg_replication_slots WHERE slot_name = '{slot}'"),
            );
            server.sql("app", &format!("SELECT pg_drop_replication_slot('{slot}')"));
            server.sql("app", &format!("SELECT pg_copy_logical_replication_slot('before', '{slot}')"));
            server.sql("app", "SELECT pg_drop_replication_slot('before')");
            if advance_first {
                let idle = pgleap_agent::switchover::advance_idle(&pair.cluster, &server.node, source).await;
                assert_eq!(idle.unwrap().local_rows, []);
            }
        }
        pair.switch(Side::Old).await;
    });
}

/// From PostgreSQL 17 on, the server itself would wait for it indefinitely.
#[test]
fn missing_synchronized_standby_is_named_before_any_pause() {
    scenario("crash::missing_synchronized_standby_is_named_before_any_pause", async || {
        let pair = Pair::new(18, 18).await;
        pair.switch(Side::Old).await;
        let names = |slot: &str| {
            pair.old.sql("app", &format!("ALTER SYSTEM SET synchronized_standby_slots = '{slot}'"));
            pair.old.sql("app", "SELECT pg_reload_conf()");
            pair.old
                .until("app", &format!("SELECT current_setting('synchronized_standby_slots') = '{slot}'"));
        };
        pair.old.sql("app", "SELECT pg_create_physical_replication_slot('away', true)");
        names("away");
        let idle = pgleap_agent::switchover::advance_idle(&pair.cluster, &pair.old.node, Side::Old).await;
        let refused = idle.unwrap_err();
        assert!(
            refused.is(Code::SynchronizedStandbyWait) && refused.detail.contains("\"away\""),
            "{refused}"
        );
        // The rollback is refused before any client is paused.
        let refused = pair.arm(&pair.token(), Side::New).await.unwrap_err();
        assert!(
            refused.is(Code::SynchronizedStandbyWait) && refused.detail.contains("\"away\""),
            "{refused}"
        );
        names("");
        pair.switch(Side::New).await;
    });
}

#[test]
fn slots_of_node_open_to_clients_are_never_advanced() {
    scenario("crash::slots_of_node_open_to_clients_are_never_advanced", async || {
        let pair = Pair::new(15, 18).await;
        pair.old.sql("app", "INSERT INTO t (v) VALUES ('w')");
        pair.new.until("app", "SELECT count(*) = 1 FROM t");
        let at = || {
            pair.new.sql("app", "SELECT string_agg(confirmed_flush_lsn::text, ',' ORDER BY slot_name) FROM pg_replication_slots")
        };
        let before = at();
        // The fence lacks its lock in the database.
        let unlock = ["default_transaction_read_only", "pgleap.closed"]
            .map(|name| format!("ALTER DATABASE app RESET {name}"));
        pair.new.sql("app", &format!("SET transaction_read_only = off; {}", unlock.join("; ")));
        assert!(!fence::is_fenced(&pair.new.node).await.unwrap());
        let moved = pgleap_agent::switchover::advance_idle(&pair.cluster, &pair.new.node, Side::New)
            .await
            .unwrap()
            .positions;
        assert!(moved.len() == 2 && at() != before, "{moved:?}");
        assert!(fence::is_fenced(&pair.new.node).await.unwrap(), "brought up to date");
        let error = pgleap_agent::switchover::advance_idle(&pair.cluster, &pair.old.node, Side::Old)
            .await
            .unwrap_err();
        assert!(error.is(Code::ReverseSlotsInvalid), "{error}");
        fence::lift(&pair.new.node, crate::pair::OPERATION).await.unwrap();
        let before = at();
        assert!(
            pgleap_agent::switchover::advance_idle(&pair.cluster, &pair.new.node, Side::New).await.is_err()
        );
        assert_eq!(at(), before);
        // And an open target cannot be armed.
        let error = pair.arm(&pair.token(), Side::Old).await.unwrap_err();
        assert!(error.is(Code::TargetNotFenced), "{error}");
    });
}

/// Both clusters failed over during the attempt: it is still aborted, and no client waits indefinitely.
#[test]
fn attempt_is_aborted_after_failover_of_both_primaries() {
    let test = "crash::attempt_is_aborted_after_failover_of_both_primaries";
    scenario(test, async || {
        let pair = Pair::new(15, 18).await;
        let token = pair.token();
        pair.arm(&token, Side::Old).await.unwrap();
        let fenced = pair.fence(&token, 600_000).await.unwrap();
        pair.settle(&token, &fenced).await.unwrap();
        pair.old.become_standby();
        pair.new.become_standby();
        assert!(is_kept_out(&pair.old.node).await, "a restart opens no fence");
        for (side, node) in [(Side::New, &pair.new.node), (Side::Old, &pair.old.node)] {
            let aborted = pair.abort(&token, side, Side::Old).await.unwrap();
            assert!(aborted.notes.iter().any(|note| note.contains("standby")), "{aborted:?}");
            assert_eq!(is_kept_out(node).await, side == Side::New);
        }
    });
}
