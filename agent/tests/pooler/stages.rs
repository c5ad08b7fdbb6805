//! The step that stages a pooler, and its undo: with the pooler running, and without.

use pgleap_proto::Code;
use pgleap_proto::step::StagePooler;
use pgleap_proto::step::action::Kind;
use pgleap_proto::traffic::Side;

use crate::in_world;
use crate::support::free_port;
use crate::world::{Bouncer, World, has_code};

fn stage(world: &World, bouncer: &Bouncer) -> Kind {
    Kind::StagePooler(StagePooler {
        operation: crate::world::OPERATION.into(),
        pooler: Some(bouncer.pooler("b1")),
        old_leader: world.leader(&world.old),
        new_leader: world.leader(&world.new),
        refuse_session_pools: true,
        ..StagePooler::default()
    })
}

#[test]
fn undo_restores_pgbouncer_configuration_byte_for_byte() {
    in_world("stages::undo_restores_pgbouncer_configuration_byte_for_byte", async |world| {
        // Over the socket of a primary on the pooler's own host: going back by editing alone would leave its
        // address there.
        world.old.host = "here".into();
        let entries = format!(
            "app=dbname=app  port={} host='{}' \n\nmine = {}\nother = host=127.0.0.1 port=1",
            world.old.port,
            world.old.socket_dir,
            World::reach(&world.new)
        );
        let mut bouncer = world.bouncer("b1", free_port(), &entries, "").await;
        let (before, pooler) = (bouncer.text(), bouncer.pooler("b1"));
        let kind = stage(world, &bouncer);
        world.servers.undo("route.stage_pooler", kind.clone()).await;
        for down in [false, true] {
            world.servers.step("route.stage_pooler", kind.clone()).await.unwrap();
            assert!(world.servers.is_done("route.stage_pooler", kind.clone()).await);
            assert_eq!(bouncer.text(), before);
            let armed = world.arm(&pooler, Side::New).await.unwrap();
            assert_eq!(armed.aliases, ["app"]);
            assert!(world.pause(&pooler, 10_000, 60_000).await.unwrap().paused);
            world.resume(&pooler, Side::New).await.unwrap();
            assert_ne!(bouncer.text(), before);
            // What reached the new cluster before stays there, whichever way the others go.
            assert_eq!(world.arm(&pooler, Side::Old).await.unwrap().aliases, ["app"]);
            if down {
                bouncer.kill();
            }
            world.servers.undo("route.stage_pooler", kind.clone()).await;
            assert_eq!(bouncer.text(), before);
            assert!(bouncer.left_over().is_empty(), "{:?}", bouncer.left_over());
            if down {
                bouncer.start().await;
            }
            assert!(
                bouncer.serves(&["app"], &world.old).await && bouncer.serves(&["mine"], &world.new).await
            );
        }
    });
}

#[test]
fn undo_keeps_pgbouncer_settings_changed_by_others() {
    in_world("stages::undo_keeps_pgbouncer_settings_changed_by_others", async |world| {
        let entries = format!("app = {}", World::reach(&world.old));
        let bouncer = world.bouncer("b1", free_port(), &entries, "").await;
        let (before, pooler) = (bouncer.text(), bouncer.pooler("b1"));
        let kind = stage(world, &bouncer);
        world.servers.step("route.stage_pooler", kind.clone()).await.unwrap();
        world.resume(&pooler, Side::New).await.unwrap();
        let line = "max_client_conn = 201";
        std::fs::write(&bouncer.config, bouncer.text().replace("max_client_conn = 200", line)).unwrap();
        world.servers.undo("route.stage_pooler", kind).await;
        assert_eq!(bouncer.text(), before.replace("max_client_conn = 200", line));
        assert!(bouncer.serves(&["app"], &world.old).await);
        assert!(bouncer.left_over().is_empty(), "{:?}", bouncer.left_over());
    });
}

#[test]
fn a_new_leader_that_is_down_stops_a_switchover_and_not_the_step() {
    in_world("stages::a_new_leader_that_is_down_stops_a_switchover_and_not_the_step", async |world| {
        let bouncer =
            world.bouncer("b1", free_port(), &format!("app = {}", World::reach(&world.old)), "").await;
        let pooler = bouncer.pooler("b1");
        world.new.port = free_port().into();
        world.servers.step("route.stage_pooler", stage(world, &bouncer)).await.unwrap();
        let refused = world.arm(&pooler, Side::New).await.unwrap_err();
        assert!(
            has_code(&refused, Code::PoolerNotStaged) && refused.message().contains("could not reach"),
            "{refused}"
        );
    });
}
