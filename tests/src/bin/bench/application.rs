//! How long 5,000 statements and 5,000 functions take to try, and what that costs the production primary.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use pgleap_tests::benchmark::{say, table};
use pgleap_tests::harness::postgres::{APP, connect};
use pgleap_tests::harness::reap::postmaster;
use pgleap_tests::scenario::Scenario;

use crate::usage::Usage;

const TABLES: usize = 100;
/// Statements and functions for each table.
const EACH: usize = 50;
/// The sessions of a command have ended within this time, and so are counted.
const SETTLING_TIME: Duration = Duration::from_secs(1);

/// Half of them compute their result, whose types cost more to find.
fn statement(table: usize, column: usize) -> String {
    match column % 4 {
        0 => format!("SELECT id, c{column} FROM w.t{table} WHERE id IN (1, 2) ORDER BY c{column} LIMIT 5"),
        1 => format!("UPDATE w.t{table} SET c{column} = c{column} + 1 WHERE id = 7"),
        2 => format!("SELECT max(a.c{column}) FROM w.t{table} a JOIN w.t0 b USING (id) WHERE b.c0 > 3"),
        _ => format!("SELECT c{column}, sum(id) FROM w.t{table} GROUP BY 1"),
    }
}

fn schema(table: usize) -> String {
    let columns = Vec::from_iter((0..EACH).map(|column| format!("c{column} int"))).join(", ");
    let functions = (0..EACH).map(|column| {
        format!(
            "CREATE FUNCTION w.f{table}_{column}(wanted int) RETURNS int LANGUAGE plpgsql AS $$ DECLARE n int; BEGIN \
               SELECT c{column} INTO n FROM w.t{table} WHERE id = wanted; \
               IF n > 0 THEN UPDATE w.t{table} SET c{column} = n - 1 WHERE id = wanted; END IF; RETURN n + 1; END $$;"
        )
    });
    format!("CREATE TABLE w.t{table} (id int PRIMARY KEY, {columns}); {}", String::from_iter(functions))
}

pub async fn run() -> Result<()> {
    let mut options = crate::options();
    for (name, value) in
        [("shared_preload_libraries", "pg_stat_statements"), ("pg_stat_statements.max", "10000")]
    {
        options.fleet.old.settings.push((name.into(), value.into()));
    }
    let mut scenario = Scenario::begin(options).await?;
    let primary = scenario.fleet.old.primary().clone();
    primary
        .execute("shop", &format!("CREATE EXTENSION pg_stat_statements; CREATE SCHEMA w AUTHORIZATION {APP}"))
        .await?;
    let client = connect(&primary.config_as(APP, "shop")).await?;
    for table in 0..TABLES {
        client.batch_execute(&schema(table)).await?;
    }
    scenario.prepare_for_switchover().await?;
    primary.execute("shop", "SELECT pg_stat_statements_reset()").await?;
    for table in 0..TABLES {
        client
            .batch_execute(&Vec::from_iter((0..EACH).map(|column| statement(table, column))).join(";"))
            .await?;
    }
    drop(client);

    let mut table =
        table(&["statements", "seconds", "CPU seconds of the primary", "of those, by the idle operation"]);
    let cpu = || Usage::of(postmaster(&primary.data_dir)).cpu;
    for (name, more) in [("first", &["--forget"][..]), ("second", &[]), ("third", &[])] {
        tokio::time::sleep(SETTLING_TIME).await;
        let (before, started) = (cpu(), Instant::now());
        let printed =
            scenario.fleet.pgleap_ok(&[&["statements", &scenario.fleet.name], more].concat()).await?;
        let took = started.elapsed();
        tokio::time::sleep(SETTLING_TIME).await;
        let after = cpu();
        tokio::time::sleep(took + SETTLING_TIME).await;
        let figures =
            [took.as_secs_f64(), after - before, cpu() - after].map(|figure| format!("{figure:.2}"));
        let summary = printed.lines().next().unwrap_or_default();
        ensure!(summary.contains("(100% of the execution time)"), "{printed}");
        say(summary)?;
        table.add_row([name.to_owned()].into_iter().chain(figures));
    }
    scenario.fleet.passed();
    say(&table.to_string())
}
