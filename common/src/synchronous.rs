//! Interprets `synchronous_standby_names` and `pg_stat_replication` as the server does.

/// The number of standbys that have to confirm a commit (syncrep_gram.y).
pub fn required(names: &str) -> usize {
    // A list without a number means one standby. A parenthesis in such a list follows a quote.
    let number = names.split_once('(').and_then(|(head, _)| {
        head.trim().trim_start_matches(|c: char| c.is_ascii_alphabetic()).trim().parse().ok()
    });
    number.unwrap_or(usize::from(!names.is_empty()))
}

/// The names in `ANY 1 (a, "b")`, `FIRST 2 (a)`, `a, b` or `*`. The result also contains keywords and numbers.
pub fn words(names: &str) -> Vec<&str> {
    let separator = |c: char| c.is_whitespace() || matches!(c, ',' | '(' | ')');
    names.split(separator).map(|word| word.trim_matches('"')).filter(|word| !word.is_empty()).collect()
}

/// Whether any receiver counts as a standby, also a subscription.
pub fn matches_any(names: &str) -> bool {
    words(names).contains(&"*")
}

/// The setting that makes commits wait for any `number` of these standbys.
pub fn any_of(number: u32, names: &[String]) -> String {
    let quoted: Vec<String> = names.iter().map(|name| format!("\"{}\"", name.replace('"', "\"\""))).collect();
    format!("ANY {number} ({})", quoted.join(", "))
}

/// Whether a standby with this `sync_state` can confirm a commit.
pub fn confirms(sync_state: &str) -> bool {
    matches!(sync_state, "sync" | "quorum")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_syntax_has_its_number_of_standbys() {
        assert_eq!(required(""), 0);
        for names in ["*", "a, b", "2", "2, 3", "\"any 2 (a)\"", "a, \"2 (b)\"", "ANY 1 (*)"] {
            assert_eq!(required(names), 1, "{names}");
        }
        for names in ["2 (a,b)", " first 2(a, b, c)", "ANY 2 (\"a(\", b)"] {
            assert_eq!(required(names), 2, "{names}");
        }
    }
}
