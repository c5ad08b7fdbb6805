//! Whole switchovers and rollbacks while clients write.

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use pgleap_proto::traffic::Side;
use pgleap_system::error::Code;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio_postgres::NoTls;

use crate::client::{Crowd, connect, is_kept_out};
use crate::pair::{DATABASES, Pair, TAG, hba, other};
use crate::scenario;
use crate::support::eventually;

/// Everything that one cluster has is on the other: a mark written now has arrived.
async fn caught_up(pair: &Pair, leader: Side) {
    let mark = 1_000_000 + i64::from(u8::try_from(i32::from(leader)).unwrap());
    for database in DATABASES {
        pair.server(leader).sql(database, "CREATE TABLE IF NOT EXISTS last_write (x int)");
        pair.server(leader).sql(database, "DROP TABLE last_write");
        let row = if leader == Side::Old { "old" } else { "new" };
        pair.server(leader)
            .sql(database, &format!("UPDATE {TAG}.marker SET mark = {mark} WHERE side = '{row}'"));
        pair.server(other(leader))
            .until(database, &format!("SELECT mark = {mark} FROM {TAG}.marker WHERE side = '{row}'"));
    }
}

fn same(pair: &Pair, query: &str) {
    for database in DATABASES {
        assert_eq!(pair.old.sql(database, query), pair.new.sql(database, query), "{query} in {database}");
    }
}

async fn there_and_back(old: u32, new: u32) {
    let pair = Pair::new(old, new).await;
    let crowd = Crowd::start([&pair.old, &pair.new], 8);
    crowd.more(200).await;
    for _ in 0..2 {
        pair.switch(Side::Old).await;
        assert!(is_kept_out(&pair.old.node).await);
        crowd.more(200).await;
        pair.switch(Side::New).await;
        assert!(is_kept_out(&pair.new.node).await);
        crowd.more(200).await;
    }
    pair.switch(Side::Old).await;
    crowd.more(100).await;
    let account = crowd.stop().await;
    caught_up(&pair, Side::New).await;
    account.check(&pair.new);
    account.check(&pair.old);
    same(&pair, "SELECT count(*), md5(string_agg(t::text, ',' ORDER BY id)) FROM t");
}

#[test]
fn switchovers_between_15_and_18_under_load_lose_nothing() {
    scenario("switch::switchovers_between_15_and_18_under_load_lose_nothing", async || {
        there_and_back(15, 18).await
    });
}

/// The launcher of PostgreSQL 15 rests after it has started workers; here for longer than the test lasts.
#[test]
fn reverse_replication_starts_in_all_databases_at_once() {
    scenario("switch::reverse_replication_starts_in_all_databases_at_once", async || {
        let pair = Pair::new(15, 18).await;
        let settings = std::path::Path::new(&pair.old.node.data_dir).join("postgresql.conf");
        let longer = std::fs::read_to_string(&settings).unwrap() + "\nwal_retrieve_retry_interval = '1h'\n";
        std::fs::write(&settings, longer).unwrap();
        // The fence reloads the configuration.
        pair.switch(Side::Old).await;
        let workers = pair.old.sql("app", "SELECT count(pid) FROM pg_stat_subscription");
        assert_eq!(workers.trim(), DATABASES.len().to_string());
    });
}

#[test]
fn repeated_follow_does_not_rewind_replication() {
    scenario("switch::repeated_follow_does_not_rewind_replication", async || {
        let pair = Pair::new(15, 18).await;
        pair.old.sql("app", "INSERT INTO t (v) SELECT g::text FROM generate_series(1, 100) g");
        let token = pair.token();
        let (_, positions) = pair.decide(&token, Side::Old).await.unwrap();
        pair.lead(&token, Side::New).await.unwrap();
        pair.lead(&token, Side::New).await.unwrap();
        pair.follow(&token, Side::Old, &positions).await.unwrap();
        pair.new.sql("app", "INSERT INTO t (v) VALUES ('after')");
        pair.old.until("app", "SELECT count(*) = 101 FROM t");
        // Enabled: untouched.
        pair.follow(&token, Side::Old, &positions).await.unwrap();
        // Disabled (by an error of its own, for example) after it had advanced: it resumes where it is.
        let subscription = &pair.cluster.reverse_tag;
        pair.old.sql(
            "app",
            &format!("SET transaction_read_only = off; ALTER SUBSCRIPTION {subscription} DISABLE"),
        );
        pair.follow(&token, Side::Old, &positions).await.unwrap();
        pair.new.sql("app", "INSERT INTO t (v) VALUES ('later')");
        pair.old.until("app", "SELECT count(*) = 102 FROM t");
        assert_eq!(pair.old.sql("app", "SELECT count(*) FROM t WHERE v = 'after'").trim(), "1");
        let enabled =
            format!("SELECT bool_and(subenabled) FROM pg_subscription WHERE subname = '{subscription}'");
        assert_eq!(pair.old.sql("app", &enabled).trim(), "t");
    });
}

#[test]
fn attempt_aborted_at_any_stage_reopens_old_primary() {
    scenario("switch::attempt_aborted_at_any_stage_reopens_old_primary", async || {
        let pair = Pair::new(15, 18).await;
        let crowd = Crowd::start([&pair.old, &pair.new], 4);
        for stage in 0..4 {
            crowd.more(50).await;
            let token = pair.token();
            pair.arm(&token, Side::Old).await.unwrap();
            if stage > 0 {
                let fenced = pair.fence(&token, 60_000).await.unwrap();
                assert!(is_kept_out(&pair.old.node).await);
                if stage > 1 {
                    pair.settle(&token, &fenced).await.unwrap();
                }
                if stage > 2 {
                    pair.seal(&token, fenced.lsn).await.unwrap();
                }
            }
            // It was never opened, so it may be abandoned.
            pair.give_up(&token, Side::New).await.unwrap();
            for _ in 0..2 {
                pair.abort(&token, Side::New, Side::Old).await.unwrap();
                pair.abort(&token, Side::Old, Side::Old).await.unwrap();
            }
            assert!(is_kept_out(&pair.new.node).await && !is_kept_out(&pair.old.node).await, "stage {stage}");
            let void = pair.fence(&token, 60_000).await.unwrap_err();
            assert!(void.is(Code::AttemptExpired) && void.message.contains("not prepared"), "{void}");
        }
        crowd.more(50).await;
        pair.switch(Side::Old).await;
        // What clients write there from now on is nowhere else.
        let refused = pair.give_up(&pair.token(), Side::New).await.unwrap_err();
        assert!(refused.is(Code::DecisionNotRevertible), "{refused}");
        assert!(is_kept_out(&pair.old.node).await && !is_kept_out(&pair.new.node).await);
        crowd.more(50).await;
        let account = crowd.stop().await;
        caught_up(&pair, Side::New).await;
        account.check(&pair.old);
        account.check(&pair.new);
    });
}

#[test]
fn pause_terminates_only_blocking_transactions_over_the_age_limit() {
    scenario("switch::pause_terminates_only_blocking_transactions_over_the_age_limit", async || {
        let pair = Pair::new(15, 18).await;
        let (holder, bystander) =
            (connect(&pair.old.node, "app").await.unwrap(), connect(&pair.old.node, "app").await.unwrap());
        let mut pids = Vec::new();
        for client in [&holder, &bystander] {
            client.batch_execute("BEGIN; INSERT INTO t (v) VALUES ('held')").await.unwrap();
            pids.push(client.query_one("SELECT pg_backend_pid()", &[]).await.unwrap().get::<_, i32>(0));
        }
        // Younger than the limit, or no limit: listed, but not terminated.
        for limit in [3_600_000, 0] {
            let blockers = pair.blockers(&pids[..1], limit).await.unwrap().blockers;
            assert_eq!(
                blockers.iter().map(|one| (one.pid, one.terminated)).collect::<Vec<_>>(),
                [(pids[0], false)]
            );
            holder.query_one("SELECT 1", &[]).await.unwrap();
        }
        let blockers = pair.blockers(&pids[..1], 1).await.unwrap().blockers;
        assert_eq!(
            blockers.iter().map(|one| (one.pid, one.terminated)).collect::<Vec<_>>(),
            [(pids[0], true)]
        );
        eventually("it is ended", async || holder.query_one("SELECT 1", &[]).await.is_err()).await;
        // Equally old, but not blocking the pause.
        bystander.batch_execute("COMMIT").await.unwrap();

        // An agent that reads one of pgleap's slots delays nothing. The name alone is no proof of that.
        pair.old.sql("postgres", "ALTER ROLE client REPLICATION");
        bystander.batch_execute("SET application_name = pgleap; BEGIN").await.unwrap();
        let is_listed =
            async || pair.blockers(&[], 0).await.unwrap().blockers.iter().any(|one| one.pid == pids[1]);
        assert!(is_listed().await);
        let slot = "SELECT pg_create_physical_replication_slot('pgleap_read', temporary => true)";
        bystander.batch_execute(slot).await.unwrap();
        assert!(!is_listed().await);
    });
}

fn ask_for_password(pair: &Pair, side: Side, user: &str) {
    let path = hba(pair.server(side));
    let rules = std::fs::read_to_string(&path).unwrap();
    std::fs::write(&path, format!("host all {user} 127.0.0.2/32 scram-sha-256\n{rules}")).unwrap();
    pair.server(side).sql("postgres", "SELECT pg_reload_conf()");
}

/// A login that hangs, from another address than the subscriptions come from. `replication` is the parameter
/// of that name.
async fn hanging_login(pair: &Pair, side: Side, user: &str, replication: &str) -> tokio::net::TcpStream {
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.2:0".parse().unwrap()).unwrap();
    let port = u16::try_from(pair.server(side).node.port).unwrap();
    let mut stream = socket.connect(([127, 0, 0, 1], port).into()).await.unwrap();
    let body = format!("user\0{user}\0database\0app\0replication\0{replication}\0\0");
    let mut message = u32::try_from(body.len() + 8).unwrap().to_be_bytes().to_vec();
    message.extend(196_608u32.to_be_bytes());
    message.extend(body.as_bytes());
    stream.write_all(&message).await.unwrap();
    let mut answer = [0];
    stream.read_exact(&mut answer).await.unwrap();
    assert_eq!(answer, *b"R", "asked to authenticate");
    stream
}

#[test]
fn unfinished_login_does_not_delay_switchover() {
    scenario("switch::unfinished_login_does_not_delay_switchover", async || {
        let pair = Pair::new(15, 18).await;
        for source in [Side::Old, Side::New] {
            ask_for_password(&pair, source, "follower");
            let token = pair.token();
            pair.arm(&token, source).await.unwrap();
            let fenced = pair.fence(&token, 60_000).await.unwrap();
            // The fence keeps the rule of this user.
            let logins = [
                hanging_login(&pair, source, "follower", "off").await,
                hanging_login(&pair, source, "follower", "database").await,
            ];
            let settled = pair.settle(&token, &fenced).await.unwrap();
            pair.seal(&token, fenced.lsn).await.unwrap();
            drop(logins);
            pair.lead(&token, other(source)).await.unwrap();
            pair.follow(&token, source, &settled.positions).await.unwrap();
        }
    });
}

/// Such a login uses the rules from before the fence, and a logical walsender can run statements.
#[test]
fn fence_terminates_logins_that_started_before_it() {
    scenario("switch::fence_terminates_logins_that_started_before_it", async || {
        let pair = Pair::new(15, 18).await;
        for source in [Side::Old, Side::New] {
            ask_for_password(&pair, source, "client");
            let mut logins = Vec::new();
            for replication in ["off", "database"] {
                logins.push(hanging_login(&pair, source, "client", replication).await);
            }
            let token = pair.token();
            let (fenced, positions) = pair.decide(&token, source).await.unwrap();
            assert_eq!(fenced.terminated, 2, "on the {source:?} side");
            for mut login in logins {
                // Returns once the server has closed the connection.
                let _ = login.read_to_end(&mut Vec::new()).await;
            }
            pair.lead(&token, other(source)).await.unwrap();
            pair.follow(&token, source, &positions).await.unwrap();
        }
    });
}

/// The postmaster gets no processor from before the target is opened until a client has connected.
#[test]
fn client_that_connects_right_after_the_opening_is_accepted() {
    scenario("switch::client_that_connects_right_after_the_opening_is_accepted", async || {
        let pair = Pair::new(15, 18).await;
        for source in [Side::Old, Side::New] {
            let node = &pair.server(other(source)).node;
            let pid = std::fs::read_to_string(std::path::Path::new(&node.data_dir).join("postmaster.pid"));
            let postmaster = Pid::from_raw(pid.unwrap().lines().next().unwrap().parse().unwrap());
            let token = pair.token();
            let (_, positions) = pair.decide(&token, source).await.unwrap();
            kill(postmaster, Signal::SIGSTOP).unwrap();
            let led = pair.lead(&token, other(source)).await;
            let stream = tokio::net::TcpStream::connect(format!("127.0.0.1:{}", node.port)).await;
            kill(postmaster, Signal::SIGCONT).unwrap();
            led.unwrap();
            let login: tokio_postgres::Config = "user=client dbname=app".parse().unwrap();
            let (client, connection) = login.connect_raw(stream.unwrap(), NoTls).await.unwrap();
            tokio::spawn(connection);
            client.batch_execute("INSERT INTO t (v) VALUES ('first')").await.unwrap();
            pair.follow(&token, source, &positions).await.unwrap();
        }
    });
}

/// A walsender that has missed the last flush sleeps until the next. Here that flush is held back.
#[test]
fn unsent_mark_is_flushed_by_a_nudge() {
    scenario("switch::unsent_mark_is_flushed_by_a_nudge", async || {
        let pair = Pair::new(15, 18).await;
        let token = pair.token();
        pair.arm(&token, Side::Old).await.unwrap();
        let mut fenced = pair.fence(&token, 60_000).await.unwrap();
        let writer =
            pair.old.sql("postgres", "SELECT pid FROM pg_stat_activity WHERE backend_type = 'walwriter'");
        let writer = Pid::from_raw(writer.trim().parse().unwrap());
        // It holds no lock while it rests, and from now on it rests for ten seconds at a time.
        pair.old.sql("postgres", "ALTER SYSTEM SET wal_writer_delay = '10s'");
        kill(writer, Signal::SIGHUP).unwrap();
        pair.old.until(
            "postgres",
            &format!("SELECT wait_event = 'WalWriterMain' FROM pg_stat_activity WHERE pid = {writer}"),
        );
        kill(writer, Signal::SIGSTOP).unwrap();
        fenced.mark += 1;
        let unflushed = format!(
            "SET transaction_read_only = off; SET synchronous_commit = off; UPDATE {TAG}.marker SET mark = {} WHERE side = 'old'",
            fenced.mark
        );
        for database in DATABASES {
            pair.old.sql(database, &unflushed);
        }
        let settled = pair.settle(&token, &fenced).await;
        kill(writer, Signal::SIGCONT).unwrap();
        settled.unwrap();
        pair.seal(&token, fenced.lsn).await.unwrap();
    });
}

#[test]
fn newer_switchover_attempt_invalidates_older_one() {
    scenario("switch::newer_switchover_attempt_invalidates_older_one", async || {
        let pair = Pair::new(15, 15).await;
        let (older, newer) = (pair.token(), pair.token());
        pair.arm(&older, Side::Old).await.unwrap();
        pair.arm(&newer, Side::Old).await.unwrap();
        let error = pair.fence(&older, 60_000).await.unwrap_err();
        assert!(error.is(Code::AttemptExpired) && error.message.contains("superseded"), "{error}");
        assert!(!is_kept_out(&pair.old.node).await);
        eventually("nothing is left of it", async || {
            std::fs::read_dir(pair.place.config.state_dir.join("fences")).map_or(0, Iterator::count) == 0
        })
        .await;
    });
}

pub async fn assert_open(pair: &Pair, side: Side) {
    assert!(!is_kept_out(&pair.server(side).node).await, "clients get in");
    let fences = pair.place.config.state_dir.join("fences");
    assert_eq!(std::fs::read_dir(fences).map_or(0, Iterator::count), 0, "nothing is remembered");
}
