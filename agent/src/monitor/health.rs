//! Computes the response of a health endpoint from the node's newest sample alone. A stale sample counts as
//! missing, and a node in an unknown state never passes.

use pgleap_common::units::count;
use pgleap_host::balancer::Fitness;
use pgleap_proto::side::Side;
use serde_json::{Value, json};

use super::lag::Lag;
use super::primaries::STALE_US;
use super::reads::bounds::Bounds;
use super::sampler::{Sample, Server};

/// A health endpoint, as in Patroni's REST API.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HealthCheck {
    /// Does the node accept writes?
    Primary,
    /// Does the node serve reads that are not older than the bounds?
    Replica,
    /// Is the node one of the two above?
    ReadOnly,
    /// Does the node run?
    Health,
    /// How far is the node behind? The endpoint always answers this.
    Lag,
}

impl HealthCheck {
    /// Parses the last segment of a path.
    pub fn of(path: &str) -> Option<HealthCheck> {
        Some(match path {
            "" | "primary" => HealthCheck::Primary,
            "replica" => HealthCheck::Replica,
            "read-only" => HealthCheck::ReadOnly,
            "health" => HealthCheck::Health,
            "lag" => HealthCheck::Lag,
            _ => return None,
        })
    }
}

/// Of a node that has failed its check for reads.
fn fitness(sample: &Sample) -> Fitness {
    match (&sample.server, sample.fenced) {
        (Err(_), _) | (_, Some(true)) => Fitness::Unfit,
        (Ok(server), _) if !server.in_recovery => Fitness::Primary,
        _ if sample.lag.is_ok() => Fitness::Lagging,
        _ => Fitness::Unverified,
    }
}

/// The result of a health check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Verdict {
    /// Status 200 if set, otherwise 503.
    pub passed: bool,
    /// The node is running as far as is known, so its sessions may continue.
    pub alive: bool,
    /// Why the check failed.
    pub reason: String,
    /// Set if a check for reads failed on a fresh sample.
    pub fitness: Option<Fitness>,
    /// Figures about the node.
    pub body: Value,
}

/// A monitored node, as the endpoints see it.
#[derive(Debug, Clone)]
pub struct NodeView {
    /// Name of the node.
    pub node: String,
    /// PostgreSQL's port.
    pub port: u32,
    /// The cluster that the node belongs to.
    pub side: Side,
    /// The bounds of reads for a check that names none.
    pub bounds: Bounds,
    /// The newest sample.
    pub sample: Option<Sample>,
}

/// Evaluates a health check for a node.
pub fn evaluate(check: HealthCheck, view: &NodeView, bounds: Bounds, now_us: i64) -> Verdict {
    let fresh = view.sample.as_ref().filter(|sample| now_us - sample.at_us <= STALE_US);
    let alive = fresh.is_some_and(|sample| sample.server.is_ok());
    let result = match fresh {
        None => Err(match view.sample {
            Some(_) => "the latest sample of the node is stale".to_owned(),
            None => "the node has not been sampled yet".to_owned(),
        }),
        Some(sample) => match check {
            HealthCheck::Lag => Ok(()),
            HealthCheck::Health => sample.server.as_ref().map(drop).map_err(Clone::clone),
            HealthCheck::Primary => primary(sample, view.side),
            HealthCheck::Replica => replica(sample, bounds, now_us),
            HealthCheck::ReadOnly => primary(sample, view.side).or_else(|primary| {
                replica(sample, bounds, now_us).map_err(|why| format!("{primary}; {why}"))
            }),
        },
    };
    let passed = result.is_ok() || check == HealthCheck::Lag;
    let reason = result.err().unwrap_or_default();
    let body = body(view, fresh, &reason, now_us);
    let for_reads = matches!(check, HealthCheck::Replica | HealthCheck::ReadOnly);
    let fitness = fresh.filter(|_| for_reads && !passed).map(fitness);
    Verdict { passed, alive, reason, fitness, body }
}

fn primary(sample: &Sample, side: Side) -> Result<(), String> {
    let server = sample.server.as_ref().map_err(Clone::clone)?;
    if server.in_recovery {
        return Err("it is in recovery".to_owned());
    }
    match sample.fenced {
        Some(false) => {}
        Some(true) => return Err("it is fenced and rejects clients".to_owned()),
        None => return Err("its fence state is unknown".to_owned()),
    }
    match sample.writer {
        Some(writer) if writer == side => Ok(()),
        Some(writer) => Err(format!("the {} cluster accepts writes", writer.name())),
        None => Err(sample
            .lag
            .clone()
            .err()
            .unwrap_or_else(|| "it is unknown which cluster accepts writes".to_owned())),
    }
}

fn replica(sample: &Sample, bounds: Bounds, now_us: i64) -> Result<(), String> {
    let server = sample.server.as_ref().map_err(Clone::clone)?;
    if sample.fenced == Some(true) {
        return Err("it is fenced and rejects clients".to_owned());
    }
    if !server.in_recovery && server.following.is_empty() {
        return Err("it is neither in recovery nor replicating from the other cluster".to_owned());
    }
    let lag = sample.lag.clone().map_err(|why| format!("its lag is unknown: {why}"))?;
    if let Some(limit) = bounds.bytes
        && lag.bytes > limit
    {
        return Err(format!("it is {} behind, and the limit is {limit}", count(lag.bytes, "byte", "bytes")));
    }
    // Adds the time since the sample was taken.
    let ms = lag.ms.saturating_add(u64::try_from((now_us - sample.at_us) / 1000).unwrap_or(0));
    if let Some(limit) = bounds.ms
        && ms > limit
    {
        return Err(format!("its data is {ms} ms old, and the limit is {limit} ms"));
    }
    Ok(())
}

fn body(view: &NodeView, fresh: Option<&Sample>, reason: &str, now_us: i64) -> Value {
    let server = fresh.and_then(|sample| sample.server.as_ref().ok());
    let lag = fresh.map(|sample| &sample.lag);
    let unknown = match lag {
        Some(Ok(_)) => None,
        Some(Err(why)) => Some(why.as_str()),
        None => Some(reason).filter(|reason| !reason.is_empty()).or(Some("there is no sample")),
    };
    json!({
        "node": view.node,
        "side": view.side.name(),
        "running": server.is_some(),
        "in_recovery": server.map(|server| server.in_recovery),
        "timeline": server.map(|server| server.timeline),
        // A string, because many JSON readers cannot hold such a large number.
        "system_identifier": server.map(|server| server.system_identifier.to_string()),
        "lsn": server.map(|server| server.lsn.to_string()),
        "fenced": fresh.and_then(|sample| sample.fenced),
        "following": server.map(|server| &server.following),
        "writer": fresh.and_then(|sample| sample.writer).map(Side::name),
        "lag_bytes": lag.and_then(|lag| lag.as_ref().ok()).map(|lag| lag.bytes),
        "lag_ms": lag.and_then(|lag| lag.as_ref().ok()).map(|lag| lag.ms),
        "lag_unknown": unknown,
        "sampled_ms_ago": view.sample.as_ref().map(|sample| (now_us - sample.at_us) / 1000),
        "reason": Some(reason).filter(|reason| !reason.is_empty()),
    })
}

/// Reads a response's body back, with the parts of a sample that the checks use. `None`: the agent had no sample.
pub fn sample_of(body: &Value, now_us: i64) -> Option<Sample> {
    let server = Server {
        in_recovery: body["in_recovery"].as_bool()?,
        timeline: u32::try_from(body["timeline"].as_u64()?).ok()?,
        system_identifier: body["system_identifier"].as_str()?.parse().ok()?,
        lsn: body["lsn"].as_str()?.parse().ok()?,
        following: serde_json::from_value(body["following"].clone()).ok()?,
        origins: Vec::new(),
        confirmed: Vec::new(),
        slots: Vec::new(),
        receiving: Vec::new(),
    };
    let lag = body["lag_bytes"].as_u64().zip(body["lag_ms"].as_u64()).map(|(bytes, ms)| Lag { bytes, ms });
    Some(Sample {
        at_us: now_us - 1000 * body["sampled_ms_ago"].as_i64()?,
        server: Ok(server),
        fenced: body["fenced"].as_bool(),
        read_only: false,
        scheduler: None,
        writer: [Side::Old, Side::New].into_iter().find(|side| body["writer"] == side.name()),
        lag: lag.ok_or_else(|| body["lag_unknown"].as_str().unwrap_or_default().to_owned()),
        awaits_resync: false,
        marks: Vec::new(),
        apply: Vec::new(),
    })
}

#[cfg(test)]
mod tests {
    use pgleap_proto::Lsn;

    use super::*;

    fn sample(in_recovery: bool, writer: Side) -> Sample {
        let server = Server {
            in_recovery,
            timeline: 1,
            system_identifier: 7,
            lsn: Lsn(1),
            following: vec!["a".into()],
            origins: Vec::new(),
            confirmed: Vec::new(),
            slots: Vec::new(),
            receiving: Vec::new(),
        };
        Sample {
            at_us: 0,
            server: Ok(server),
            fenced: Some(false),
            read_only: false,
            scheduler: None,
            writer: Some(writer),
            lag: Ok(Lag { bytes: 100, ms: 200 }),
            awaits_resync: false,
            marks: Vec::new(),
            apply: Vec::new(),
        }
    }

    fn run_check(check: HealthCheck, sample: &Sample, bounds: Bounds, now_us: i64) -> Verdict {
        evaluate(check, &view(Some(sample.clone())), bounds, now_us)
    }

    fn view(sample: Option<Sample>) -> NodeView {
        NodeView { node: "n1".into(), port: 5432, side: Side::New, bounds: Bounds::default(), sample }
    }

    fn passed(check: HealthCheck, sample: &Sample) -> bool {
        run_check(check, sample, Bounds::default(), 0).passed
    }

    #[test]
    fn only_the_open_primary_of_the_writing_cluster_passes_the_primary_check() {
        let leader = sample(false, Side::New);
        assert!(passed(HealthCheck::Primary, &leader));
        let not = [
            sample(true, Side::New),
            sample(false, Side::Old),
            Sample { fenced: Some(true), ..leader.clone() },
            Sample { fenced: None, ..leader.clone() },
            Sample { writer: None, lag: Err("unknown".into()), ..leader.clone() },
            Sample { server: Err("down".into()), ..leader.clone() },
        ];
        for sample in not {
            assert!(!passed(HealthCheck::Primary, &sample), "{sample:?}");
        }
        assert!(passed(HealthCheck::ReadOnly, &leader));
    }

    #[test]
    fn a_replica_must_be_within_the_bounds() {
        let replica = sample(true, Side::Old);
        let within = |bytes, ms| run_check(HealthCheck::Replica, &replica, Bounds { bytes, ms }, 0).passed;
        assert!(within(None, None) && within(Some(100), Some(200)));
        assert!(!within(Some(99), None) && !within(None, Some(199)));
        let later = run_check(HealthCheck::Replica, &replica, Bounds { bytes: None, ms: Some(200) }, 1_000);
        assert!(!later.passed, "the age of the sample is added: {}", later.reason);
        let unknown = Sample { lag: Err("why".into()), ..replica.clone() };
        assert!(!passed(HealthCheck::Replica, &unknown), "unknown is infinite, also without bounds");
        assert!(run_check(HealthCheck::Replica, &unknown, Bounds::default(), 0).alive);
        assert!(!passed(HealthCheck::Replica, &Sample { fenced: Some(true), ..replica }));
        let mut alone = sample(false, Side::Old);
        assert!(passed(HealthCheck::Replica, &alone), "the subscriber's primary");
        alone.server.as_mut().unwrap().following.clear();
        assert!(!passed(HealthCheck::Replica, &alone));
    }

    #[test]
    fn a_failed_check_for_reads_reports_the_fitness() {
        let standby = sample(true, Side::New);
        for (sample, expected) in [
            (sample(false, Side::New), Fitness::Primary),
            (Sample { lag: Err("unknown".into()), ..standby.clone() }, Fitness::Unverified),
            (Sample { fenced: Some(true), ..sample(false, Side::Old) }, Fitness::Unfit),
            (Sample { server: Err("down".into()), ..standby.clone() }, Fitness::Unfit),
            (standby, Fitness::Lagging),
        ] {
            let verdict = run_check(HealthCheck::Replica, &sample, Bounds { bytes: Some(1), ms: None }, 0);
            assert_eq!(verdict.fitness, Some(expected));
            assert_eq!(Fitness::of_phrase(expected.phrase()), expected);
        }
    }

    #[test]
    fn a_body_gives_back_its_sample() {
        let unknown =
            Sample { writer: None, fenced: None, lag: Err("why".into()), ..sample(true, Side::Old) };
        for sample in [sample(false, Side::New), sample(true, Side::Old), unknown] {
            let body = run_check(HealthCheck::Lag, &sample, Bounds::default(), 7_000).body;
            assert_eq!(sample_of(&body, 7_000), Some(sample));
        }
        let down = Sample { server: Err("down".into()), ..sample(false, Side::New) };
        assert_eq!(sample_of(&run_check(HealthCheck::Lag, &down, Bounds::default(), 0).body, 0), None);
    }

    #[test]
    fn a_stale_sample_counts_as_missing() {
        let leader = sample(false, Side::New);
        for check in [HealthCheck::Primary, HealthCheck::Replica, HealthCheck::ReadOnly, HealthCheck::Health]
        {
            assert!(!run_check(check, &leader, Bounds::default(), STALE_US + 1).passed, "{check:?}");
            assert!(!evaluate(check, &view(None), Bounds::default(), 0).passed, "{check:?}");
        }
        let figures = run_check(HealthCheck::Lag, &leader, Bounds::default(), STALE_US + 1);
        assert!(figures.passed && figures.body["lag_bytes"].is_null() && !figures.alive, "{figures:?}");
        assert_eq!(run_check(HealthCheck::Lag, &leader, Bounds::default(), 0).body["lag_bytes"], 100);
    }
}
