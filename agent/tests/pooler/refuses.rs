//! What cannot be moved is refused beforehand, with the reason.

use pgleap_proto::Code;
use pgleap_proto::agent::InspectRequest;
use pgleap_proto::traffic::{PauseRequest, Pooler, Side, pooler};

use crate::in_world;
use crate::support::eventually;
use crate::support::free_port;
use crate::world::{World, has_code};

/// The error that `check` reports for a pooler.
async fn checked(world: &World, pooler: &Pooler) -> String {
    let request = InspectRequest {
        poolers: vec![pooler.clone()],
        pooler_sources: vec![world.old.clone()],
        pooler_target: Some(world.new.clone()),
        refuse_session_pools: true,
        ..InspectRequest::default()
    };
    let reply = world.inspect(request).await;
    reply.poolers[0].moves[0].refused.clone()
}

async fn refused(world: &mut World, pooler: &Pooler, code: Code, expected: &str) {
    let reported = checked(world, pooler).await;
    assert!(reported.contains(expected), "{reported} lacks {expected}");
    let status = world.arm(pooler, Side::New).await.unwrap_err();
    assert_eq!(status.code(), tonic::Code::FailedPrecondition);
    assert!(has_code(&status, code), "{status} is not {code}");
    assert!(status.message().contains(expected), "{} lacks {expected}", status.message());
}

#[test]
fn unmovable_pgbouncer_is_refused_with_reason() {
    in_world("refuses::unmovable_pgbouncer_is_refused_with_reason", async |world| {
        let old = World::reach(&world.old);
        let good = world.bouncer("good", free_port(), &format!("app = {old}"), "").await;
        assert_eq!(checked(world, &good.pooler("good")).await, "");
        let left = std::fs::read_dir(good.config.parent().unwrap()).unwrap();
        let mut left = left.map(|file| file.unwrap().file_name().to_string_lossy().into_owned());
        assert!(left.all(|name| !name.contains("pgleap")), "a check leaves nothing behind");
        world.arm(&good.pooler("good"), Side::New).await.unwrap();

        let session = world
            .bouncer("session", free_port(), &format!("a = {old}\nb = {old} pool_mode=session"), "")
            .await;
        refused(world, &session.pooler("s"), Code::SessionPooling, "for b").await;

        refused(world, &good.pooler_as("eye", "eye"), Code::PoolerNotStaged, "read-only").await;
        refused(world, &good.pooler_as("nobody", "nobody"), Code::PoolerNotStaged, "admin_users").await;

        let Some(pooler::Kind::Pgbouncer(definition)) = good.pooler("x").kind else { panic!() };
        let with = |change: &dyn Fn(&mut pgleap_proto::traffic::PgBouncer)| {
            let mut definition = definition.clone();
            change(&mut definition);
            Pooler { name: "x".into(), kind: Some(pooler::Kind::Pgbouncer(definition)) }
        };
        refused(world, &with(&|d| d.port = 1), Code::PoolerNotStaged, ".s.PGSQL.1 ").await;
        refused(
            world,
            &with(&|d| d.config = "/etc/pgbouncer/pgbouncer.ini".into()),
            Code::DirectoryNotPermitted,
            "roots",
        )
        .await;
        refused(
            world,
            &with(&|d| d.config = session.config.display().to_string()),
            Code::PoolerNotStaged,
            &good.config.to_string_lossy(),
        )
        .await;
        refused(world, &with(&|d| d.config.push_str(".none")), Code::PoolerConfigurationFile, ".none").await;

        let none = world.bouncer("none", free_port(), "a = host=127.0.0.1 port=1", "").await;
        refused(world, &none.pooler("n"), Code::PoolerNotStaged, "[databases]").await;

        let list = format!("a = host=127.0.0.1,127.0.0.2 port={}", world.old.port);
        let list = world.bouncer("list", free_port(), &format!("{list}\nb = {old}"), "").await;
        refused(world, &list.pooler("l"), Code::PoolerNotStaged, "127.0.0.1,127.0.0.2").await;

        let named = format!("a = host=127.1 port={}\nb = {old}", world.old.port);
        let named = world.bouncer("named", free_port(), &named, "").await;
        refused(world, &named.pooler("n"), Code::PoolerNotStaged, "127.1").await;

        good.ask("PAUSE app").await;
        refused(world, &good.pooler("good"), Code::PoolerNotStaged, "RESUME").await;
        good.ask("RESUME app").await;
        let stale = good.text().replace(&old, "host=127.0.0.1 port=1");
        std::fs::write(&good.config, stale).unwrap();
        refused(world, &good.pooler("good"), Code::PoolerNotStaged, "running process").await;
        assert!(good.serves(&["app"], &world.old).await, "a refusal changes nothing");

        let read_only = world.bouncer("ro", free_port(), &format!("app = {old}"), "").await;
        let dir = read_only.config.parent().unwrap();
        let mode = |mode| std::os::unix::fs::PermissionsExt::from_mode(mode);
        std::fs::set_permissions(dir, mode(0o555)).unwrap();
        refused(world, &read_only.pooler("ro"), Code::PoolerConfigurationFile, "chmod u+rwx").await;
        std::fs::set_permissions(dir, mode(0o755)).unwrap();
    });
}

#[test]
fn pause_without_arm_is_refused_and_pending_config_changes_are_listed() {
    in_world("refuses::pause_without_arm_is_refused_and_pending_config_changes_are_listed", async |world| {
        let old = World::reach(&world.old);
        let bouncer =
            world.bouncer("b1", free_port(), &format!("app = {old}"), "query_wait_timeout = 2\n").await;
        let pooler = bouncer.pooler("b1");
        let text = bouncer.text().replace("max_client_conn = 200", "max_client_conn = 7");
        std::fs::write(
            &bouncer.config,
            text.replace("[pgbouncer]", "late = host=127.0.0.1 port=1\n[pgbouncer]"),
        )
        .unwrap();
        world.pause(&pooler, 100, 100).await.unwrap_err();
        let notes = world.arm(&pooler, Side::New).await.unwrap().notes.join("\n");
        for expected in ["max_client_conn, database \"late\"", "query_wait_timeout is 2 s"] {
            assert!(notes.contains(expected), "{notes} lacks {expected}");
        }
        // A newer attempt invalidates the older one.
        let other = Pooler { name: "other".into(), ..pooler.clone() };
        world.arm(&other, Side::New).await.unwrap();
        let status = world.pause(&pooler, 100, 100).await.unwrap_err();
        assert!(has_code(&status, Code::AttemptExpired), "{status}");
    });
}

#[test]
fn wrong_certificate_role_is_refused_and_logged() {
    in_world("refuses::wrong_certificate_role_is_refused_and_logged", async |world| {
        let mut client = world.wrong_role().await;
        for _ in 0..3 {
            let refused = client.pause(PauseRequest::default()).await.unwrap_err();
            assert_eq!(refused.code(), tonic::Code::PermissionDenied);
            assert!(refused.message().contains("coordinator"), "{refused}");
        }
        let log = || std::fs::read_to_string(world.servers.path("agent.log")).unwrap();
        eventually("the agent warns", async || log().contains("Traffic/Pause")).await;
        let reported: Vec<String> =
            log().lines().filter(|line| line.contains("Traffic/Pause")).map(str::to_owned).collect();
        let [reported] = &reported[..] else { panic!("once a minute: {reported:?}") };
        assert!(reported.contains("agent there at 127.0.0.1"), "{reported}");
    });
}
