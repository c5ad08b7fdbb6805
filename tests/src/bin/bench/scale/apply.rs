//! The apply rates of `make bench-apply`, from the old version to the new one.

use anyhow::Result;
use pgleap_tests::scenario::Scenario;
use pgleap_tests::switching::Side;

use super::report::{self, Figure, Target};
use crate::backlog::{Case, plain_servers};

pub async fn run(
    scenario: &Scenario,
    cases: &[Case],
    sizes: [u32; 2],
    table_rows: u32,
    target: f64,
) -> Result<()> {
    let mut plain = plain_servers(table_rows).await?;
    for case in cases {
        let what = format!("applied rows/s: {}", case.name);
        for rows in sizes {
            let case = case.with_rows(rows);
            let both = [case.plain(&plain, Side::Old, 1).await?, case.pgleap(scenario, Side::Old, 1).await?];
            let [theirs, ours] = both.map(|figures| Figure::new(figures.rows_per_second, figures.usage));
            let size = format!("{rows} rows");
            report::line(&what, &size, ours, ("one subscription", theirs), Target::RatioAtLeast(target))?;
        }
    }
    plain.base.passed();
    Ok(())
}
