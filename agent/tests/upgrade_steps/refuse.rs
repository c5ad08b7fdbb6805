//! What cannot be upgraded is refused before anything is changed.

use super::*;

/// Minor releases of different release sets: `pg_upgrade --check` finds nothing, the rehearsal must.
#[tokio::test]
async fn rehearsal_refuses_new_binaries_older_than_old_minor() {
    if was_run_as_ordinary_user("refuse::rehearsal_refuses_new_binaries_older_than_old_minor") {
        return;
    }
    let (bin, b18) = (setting("PGLEAP_PG15_SECURITY_BIN"), setting("PGLEAP_PG18_BIN"));
    let world = World::old(&bin, "").await;
    let data_dir = world.dir.path().join("d/n1/18").to_string_lossy().into_owned();
    let node = Node { name: "n1".into(), major: 18, bin_dir: b18, data_dir, ..world.old.clone() };
    let error = world.run("rehearse", rehearse(&world, &node, &world.old)).await.unwrap_err();
    assert!(
        error.is(Code::SchemaRestoreFailed)
            && error.message.contains("pg_attver")
            && error.hint.contains("minor release"),
        "{error}"
    );
    assert!(error.evidence.iter().any(|line| line.contains("SET (pg_attver=")), "{:#?}", error.evidence);
    assert_eq!(world.list(world.config().state_dir.join("rehearsal")), Vec::<String>::new());
}

/// Only a row calls the function that an index needs, and only without a search_path it fails.
#[tokio::test]
async fn rehearsal_writes_real_rows() {
    if was_run_as_ordinary_user("refuse::rehearsal_writes_real_rows") {
        return;
    }
    let (b15, b18) = (setting("PGLEAP_PG15_BIN"), setting("PGLEAP_PG18_BIN"));
    let world = World::old(&b15, "").await;
    let data_dir = world.dir.path().join("d/n1/18").to_string_lossy().into_owned();
    let node = Node { name: "n1".into(), major: 18, bin_dir: b18, data_dir, ..world.old.clone() };
    let function = |name: &str, body: &str| {
        format!(
            "CREATE FUNCTION public.{name}(text) RETURNS text IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN {body} END $$"
        )
    };
    let schema = [
        &function("plain", "RETURN lower($1);"),
        &function("key", "RETURN plain($1);"),
        &function("known", "RETURN (SELECT n FROM public.names WHERE n = $1);"),
        "CREATE TABLE public.names (n text PRIMARY KEY)",
        "INSERT INTO public.names VALUES ('Ann')",
        "CREATE TABLE public.keyed (id int PRIMARY KEY, \"Name\" text, l text GENERATED ALWAYS AS (lower(\"Name\")) STORED)",
        "INSERT INTO public.keyed VALUES (1, 'Ann'), (2, NULL)",
        // It holds only beside the rows of the other table, which the rehearsal does not have.
        "CREATE TABLE public.checked (id int PRIMARY KEY REFERENCES public.keyed, n text CHECK (public.known(n) IS NOT NULL))",
        "INSERT INTO public.checked VALUES (1, 'Ann')",
    ];
    world.sql(&world.old, "app", &schema).await;
    world.run("rehearse", rehearse(&world, &node, &world.old)).await.unwrap();
    let index = [
        "CREATE INDEX by_key ON public.keyed (public.key(\"Name\"))",
        "ALTER TABLE public.keyed OWNER TO bob",
        // More rows than are read.
        "INSERT INTO public.keyed SELECT g, 'row ' || g FROM generate_series(3, 50000) g",
        // If a query on the old cluster read the rows, its planner would call this function, and they would
        // be left out.
        &function("planned", "RETURN $1;"),
        "CREATE INDEX ON public.keyed ((id::text || public.planned('')))",
        &function("planned", "ASSERT current_setting('server_version_num')::int >= 180000; RETURN $1;")
            .replace("CREATE", "CREATE OR REPLACE"),
    ];
    world.sql(&world.old, "app", &index).await;
    let error = world.run("rehearse", rehearse(&world, &node, &world.old)).await.unwrap_err();
    let words = ["function plain(text) does not exist", "index by_key", "public.keyed", "SET search_path"];
    assert!(error.is(Code::SampleRowsRejected), "{error}");
    assert!(words.iter().all(|word| error.to_string().contains(word)), "{error}");
    world.sql(&world.old, "app", &["ALTER FUNCTION public.key SET search_path = public, pg_temp"]).await;
    world.run("rehearse", rehearse(&world, &node, &world.old)).await.unwrap();
}

#[tokio::test]
async fn upgrade_steps_refuse_bad_state_without_changes() {
    if was_run_as_ordinary_user("refuse::upgrade_steps_refuse_bad_state_without_changes") {
        return;
    }
    let (b15, b18) = (setting("PGLEAP_PG15_BIN"), setting("PGLEAP_PG18_BIN"));
    let mut world = World::old(&b15, "").await;
    let old = world.old.clone();
    world.add_new("n1", &old, &b18).await;
    let n1 = &world.new[0];
    let data_dir = Path::new(&n1.node.data_dir);

    std::fs::create_dir(data_dir).unwrap();
    std::fs::write(data_dir.join("precious"), "x").unwrap();
    let error = world.run("init", init(n1)).await.unwrap_err();
    assert!(error.is(Code::NewDirectoryUnusable) && error.detail.contains("precious"), "{error}");
    world.undo("init", init(n1)).await;
    assert_eq!(world.list(data_dir), ["precious"]);
    std::fs::remove_file(data_dir.join("precious")).unwrap();

    // A library that the new binaries cannot load: one of 15's.
    let library = world.dir.path().join("only_15.so");
    std::fs::copy(Path::new(&b15).join("../lib/auto_explain.so"), &library).unwrap();
    let library = library.to_string_lossy();
    let preload =
        |list| auto_conf::edit(Path::new(&n1.seed.data_dir), &[("shared_preload_libraries", list)]).unwrap();
    world.stop(&n1.seed, StopMode::Fast).await;
    preload(Some(&library));
    world.start(&n1.seed).await;
    let error = world.run("init", init(n1)).await.unwrap_err();
    assert!(error.is(Code::SettingRejected) && error.to_string().contains("only_15"), "{error}");
    world.undo("init", init(n1)).await;
    world.stop(&n1.seed, StopMode::Fast).await;
    preload(None);
    world.start(&n1.seed).await;

    // pgleap's own incomplete directory is recreated. A preexisting empty one remains after the undo.
    let own = Marker { operation: OPERATION.into(), step: "init".into() };
    marker::write(data_dir, &own).unwrap();
    std::fs::create_dir_all(data_dir.join("pgleap.staging/base")).unwrap();
    world.twice("init", init(n1)).await;
    assert!(data_dir.join("PG_VERSION").exists() && !data_dir.join("pgleap.staging").exists());
    world.undo("init", init(n1)).await;
    assert_eq!(world.list(data_dir), Vec::<String>::new());
    assert!(data_dir.exists(), "it was there before");

    // A failed check of pg_upgrade is reported with the names of the objects.
    world.twice("init", init(n1)).await;
    world.sql(&world.old, "app", &["CREATE TABLE bad (a aclitem)"]).await;
    world
        .eventually_in(
            "the table arrives",
            &n1.seed,
            "app",
            "SELECT (to_regclass('public.bad') IS NOT NULL)::text",
        )
        .await;
    let error = world.run("check", check(n1)).await.unwrap_err();
    assert!(
        error.evidence.iter().any(|line| line.contains("public.bad.a")),
        "{error}\n{:#?}",
        error.evidence
    );
    assert!(error.is(Code::UpgradeCheckFailed) && error.message.contains("aclitem"), "{error}");
    world.sql(&world.old, "app", &["DROP TABLE bad"]).await;
    world
        .eventually_in("the table goes", &n1.seed, "app", "SELECT (to_regclass('public.bad') IS NULL)::text")
        .await;
    world.twice("check", check(n1)).await;

    // Never promoted.
    world.stop(&n1.seed, StopMode::Fast).await;
    let error = world.run("upgrade", upgrade(n1)).await.unwrap_err();
    assert!(error.is(Code::UncleanShutdown) && error.detail.contains("never promoted"), "{error}");
    let error = world.run("check", check(n1)).await.unwrap_err();
    assert!(error.is(Code::StandbyNotRunning), "{error}");
}
