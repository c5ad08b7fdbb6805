//! Computes the weights that give the new cluster its share of reads.
//!
//! If all servers of a cluster are down, that cluster gets no reads, whatever share was requested. It gets
//! its share again after it has been up for a while, or at once if it accepts writes. While the old cluster accepts
//! writes, the new one never gets more than the requested share.

use pgleap_proto::side::Side;

use super::fallback::Fallback;

/// HAProxy's greatest weight.
pub const MAX_WEIGHT: u32 = 256;
/// A cluster that was down gets reads again after this many checks in a row have found it up.
pub const STABLE_CHECKS: u32 = 4;

/// A server of the balancer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Server {
    /// The cluster that the server belongs to.
    pub side: Side,
    /// Whether HAProxy may send reads to the server.
    pub up: bool,
}

/// Remembers which cluster was down.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Guard {
    /// For the old and the new cluster: the number of checks in a row that found a server up. `None` if the
    /// cluster was never down, or has been up for long enough.
    good: [Option<u32>; 2],
    /// Whether a server of any cluster was ever up, which means that HAProxy's checks have finished.
    checked: bool,
    /// The HAProxy process that gives a server all of its weight or nothing.
    pub all_or_nothing: Option<u32>,
    /// Chooses servers if none passes its check.
    pub fallback: Fallback,
}

impl Guard {
    /// Takes the result of a check. Returns the percentage that applies now, and the reason if it is not the
    /// requested one. A check that is not `in_turn` does not shorten the wait of a cluster that came back.
    pub fn evaluate(&mut self, servers: &[Server], percent: u32, in_turn: bool) -> (u32, String) {
        let percent = percent.min(100);
        let up =
            [Side::Old, Side::New].map(|side| servers.iter().any(|server| server.side == side && server.up));
        self.checked |= up != [false, false];
        for (good, up) in self.good.iter_mut().zip(up) {
            *good = match (up, *good) {
                (false, _) => Some(0),
                (true, Some(checks)) if !in_turn => Some(checks),
                (true, Some(checks)) if checks + 1 < STABLE_CHECKS => Some(checks + 1),
                (true, _) => None,
            };
        }
        let usable = self.good.map(|good| good.is_none());
        let wanted = [percent < 100, percent > 0];
        let describe = |side: Side, up: bool| {
            if up {
                format!("the {} cluster has only just come back up", side.name())
            } else {
                format!("no server of the {} cluster is up", side.name())
            }
        };
        let fall_back = |lost: Side, up: bool| {
            let effective = if lost == Side::Old { 100 } else { 0 };
            let why = format!("{}: all reads go to the {} cluster", describe(lost, up), lost.other().name());
            (effective, if effective == percent { String::new() } else { why })
        };
        match (usable, up) {
            // Neither cluster has been up for long enough, so the cluster that is up gets the reads.
            ([false, false], [true, false]) => fall_back(Side::New, false),
            ([false, false], [false, true]) => fall_back(Side::Old, false),
            ([false, false], [false, false]) if !self.checked => {
                (percent, "HAProxy's checks have not found a server of either cluster up yet".to_owned())
            }
            ([false, false], [false, false]) => (percent, "no server of either cluster is up".to_owned()),
            ([true, false], _) if wanted[1] => fall_back(Side::New, up[1]),
            ([false, true], _) if wanted[0] => fall_back(Side::Old, up[0]),
            _ => (percent, String::new()),
        }
    }
}

/// Limits the result of [`Guard::evaluate`] to the requested percentage. Without an old server, any weight would
/// give the new cluster all reads.
pub fn ceiling(servers: &[Server], requested: u32, percent: u32, reason: String) -> (u32, String) {
    if requested < 100 && !servers.iter().any(|server| server.side == Side::Old && server.up) {
        let why = "no server of the old cluster is up, and reads fail because the new cluster may not serve \
                   more than the requested percentage";
        (0, if servers.iter().any(|server| server.up) { why.to_owned() } else { reason })
    } else if percent > requested {
        (requested, String::new())
    } else {
        (percent, reason)
    }
}

/// Gives the new cluster its requested percentage as soon as it has a server again. Otherwise all reads would depend
/// on the subscriber, whose servers go down whenever it lags.
pub fn floor(servers: &[Server], requested: u32, percent: u32, reason: String) -> (u32, String) {
    if percent < requested && servers.iter().any(|server| server.side == Side::New && server.up) {
        (requested, String::new())
    } else {
        (percent, reason)
    }
}

/// The percentage that is possible if each server can have only its configured weight or 0, and the reason
/// if it is not the requested one. `able` says whether the old and the new cluster have a server with a
/// configured weight: a cluster without one would reject every read.
pub fn whole(percent: u32, reason: String, able: [bool; 2]) -> (u32, String) {
    let side = if percent >= 100 { Side::New } else { Side::Old };
    let other = side.other();
    let is_able = |side: Side| able[usize::from(side == Side::New)];
    if !is_able(side) && is_able(other) {
        let why = format!(
            "all servers of the {} cluster have weight 0 in HAProxy's configuration, and its algorithm \
             accepts no other weight, so all reads go to the {} cluster; give them a weight and reload HAProxy",
            side.name(),
            other.name()
        );
        return (if other == Side::New { 100 } else { 0 }, why);
    }
    if percent == 0 || percent >= 100 {
        return (percent, reason);
    }
    let why = "HAProxy's balancing algorithm accepts only the full weight or 0 (\"balance source\" without \
               \"hash-type consistent\", \"static-rr\"): all reads stay on the old cluster until 100 percent \
               is requested";
    (0, why.to_owned())
}

/// Returns a weight from 0 to 256 for each server. The running servers of a cluster share its part equally. A
/// part above zero gives at least weight 1, and a part of zero gives 0. A server that is down has the weight
/// of its cluster, for the moment when it comes back.
pub fn weights(servers: &[Server], percent: u32) -> Vec<u32> {
    let up = |side| {
        let count = servers.iter().filter(|server| server.side == side && server.up).count();
        u64::try_from(count.max(1)).unwrap_or(1)
    };
    let new = u64::from(percent.min(100));
    // The weights of one server of each cluster, as a ratio: (percent / servers) : ((100 - percent) /
    // servers).
    let (old, new) = pair((100 - new) * up(Side::New), new * up(Side::Old));
    servers.iter().map(|server| if server.side == Side::New { new } else { old }).collect()
}

/// The smallest weights that come closest to the ratio.
fn pair(first: u64, second: u64) -> (u32, u32) {
    let (large, small) = (first.max(second), first.min(second));
    let mut best = (1, u32::from(small > 0));
    if small > 0 {
        // |a/b - small/large| as a cross product over its denominator; a smaller value is better.
        let error = |(a, b): (u32, u32)| {
            (u64::from(b) * large, (u64::from(b) * small).abs_diff(u64::from(a) * large))
        };
        for scale in 1..=MAX_WEIGHT {
            let exact = u64::from(scale) * small;
            let rounded = u32::try_from((exact + large / 2) / large).unwrap_or(MAX_WEIGHT).max(1);
            let ((base, off), (best_base, best_off)) = (error((rounded, scale)), error((best.1, best.0)));
            if off * best_base < best_off * base {
                best = (scale, rounded);
            }
        }
    }
    if first >= second { best } else { (best.1, best.0) }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn servers(old: &[bool], new: &[bool]) -> Vec<Server> {
        let of = |side| move |up: &bool| Server { side, up: *up };
        old.iter().map(of(Side::Old)).chain(new.iter().map(of(Side::New))).collect()
    }

    #[test]
    fn plain_shares_are_exact() {
        let one = servers(&[true], &[true]);
        for (percent, expected) in
            [(0, [1, 0]), (1, [99, 1]), (10, [9, 1]), (50, [1, 1]), (99, [1, 99]), (100, [0, 1])]
        {
            assert_eq!(weights(&one, percent), expected, "{percent}");
        }
        assert_eq!(weights(&servers(&[true], &[true, true]), 50), [2, 1, 1]);
        assert_eq!(weights(&servers(&[true], &[true, false]), 50), [1, 1, 1], "the down one does not count");
    }

    #[test]
    fn a_cluster_without_servers_gets_no_reads_until_it_is_stable_again() {
        let mut guard = Guard::default();
        let (both, lost) = (servers(&[true], &[true]), servers(&[true], &[false]));
        assert_eq!(guard.evaluate(&both, 60, true), (60, String::new()), "no server was ever down");
        let (percent, why) = guard.evaluate(&lost, 60, true);
        assert!(percent == 0 && why.contains("no server of the new"), "{why}");
        for _ in 0..2 * STABLE_CHECKS {
            assert_eq!(guard.evaluate(&both, 60, false).0, 0, "unscheduled checks do not count");
        }
        for _ in 1..STABLE_CHECKS {
            let (percent, why) = guard.evaluate(&both, 60, true);
            assert!(percent == 0 && why.contains("only just"), "{why}");
        }
        assert_eq!(guard.evaluate(&both, 60, true), (60, String::new()));
        assert_eq!(guard.evaluate(&servers(&[false], &[true]), 10, true).0, 100);
    }

    #[test]
    fn the_ceiling_holds_while_the_old_cluster_is_down_or_has_just_returned() {
        let mut guard = Guard::default();
        for (old_up, requested, expected) in [(false, 10, 0), (false, 100, 100), (true, 10, 10), (true, 0, 0)]
        {
            let servers = servers(&[old_up], &[true]);
            let (percent, reason) = guard.evaluate(&servers, requested, true);
            assert_eq!(ceiling(&servers, requested, percent, reason).0, expected);
        }
    }

    #[test]
    fn the_new_cluster_gets_its_share_back_at_once_if_it_accepts_writes() {
        let mut guard = Guard::default();
        for (new_up, expected) in [(false, 0), (true, 50)] {
            let servers = servers(&[true], &[new_up]);
            let (percent, reason) = guard.evaluate(&servers, 50, true);
            assert_eq!((percent, floor(&servers, 50, percent, reason).0), (0, expected));
        }
    }

    #[test]
    fn static_algorithms_allow_no_partial_share() {
        let both = [true, true];
        assert_eq!(whole(100, "why".into(), both), (100, "why".into()));
        assert_eq!(whole(0, String::new(), both), (0, String::new()));
        let (percent, why) = whole(99, String::new(), both);
        assert!(percent == 0 && why.contains("hash-type consistent"), "{why}");
        let (percent, why) = whole(100, String::new(), [true, false]);
        assert!(percent == 0 && why.contains("weight 0"), "{why}");
        assert_eq!(whole(0, String::new(), [false, true]).0, 100);
    }

    #[test]
    fn a_cluster_that_gets_no_reads_may_be_down() {
        let mut guard = Guard::default();
        assert_eq!(guard.evaluate(&servers(&[true], &[false]), 0, true), (0, String::new()));
        assert_eq!(guard.evaluate(&servers(&[false], &[true]), 100, true), (100, String::new()));
    }

    #[test]
    fn if_all_servers_are_down_the_first_to_return_serves() {
        let mut guard = Guard::default();
        let (percent, why) = guard.evaluate(&servers(&[false], &[false]), 30, true);
        assert!(percent == 30 && why.ends_with(" yet"), "{why}");
        assert_eq!(guard.evaluate(&servers(&[false], &[true]), 30, true).0, 100);
        assert_eq!(guard.evaluate(&servers(&[true], &[false]), 30, true).0, 0);
        assert_eq!(guard.evaluate(&servers(&[true], &[false]), 100, true).0, 0, "even if its share is 0");
        let (_, why) = guard.evaluate(&servers(&[false], &[false]), 30, true);
        assert!(why.contains("either") && !why.contains(" yet"), "they were up before: {why}");
    }

    proptest! {
        #[test]
        fn shares_are_kept(old in 1usize..6, new in 1usize..6, percent in 0u32..=100) {
            let all = servers(&vec![true; old], &vec![true; new]);
            let weights_of = |percent| {
                let weights = weights(&all, percent);
                assert!(weights.iter().all(|weight| *weight <= MAX_WEIGHT));
                let (olds, news) = weights.split_at(old);
                assert!(olds.windows(2).chain(news.windows(2)).all(|pair| pair[0] == pair[1]), "equal within a side");
                (olds[0], news[0])
            };
            let share = |percent| {
                let (o, n) = weights_of(percent);
                f64::from(n) * new as f64 / (f64::from(n) * new as f64 + f64::from(o) * old as f64)
            };
            let (o, n) = weights_of(percent);
            prop_assert_eq!(o == 0, percent == 100);
            prop_assert_eq!(n == 0, percent == 0);
            prop_assert!((share(percent) - f64::from(percent) / 100.0).abs() < 0.01, "{}", share(percent));
            if percent < 100 {
                prop_assert!(share(percent) <= share(percent + 1), "more never becomes less");
            }
        }
    }
}
