//! Engine versions, such as "15.12" and "11.22-rds.20240418".

fn numbers(version: &str) -> Vec<u32> {
    version.split(|c: char| !c.is_ascii_digit()).filter_map(|part| part.parse().ok()).collect()
}

pub fn major(version: &str) -> u32 {
    numbers(version).first().copied().unwrap_or(0)
}

/// A later minor version counts, because AWS may install one on its own.
pub fn has_reached(version: &str, wanted: &str) -> bool {
    major(version) == major(wanted) && numbers(version) >= numbers(wanted)
}

/// The new cluster's version. `targets` are those to which `current` can be upgraded. `None`: there is no path.
pub fn choose(current: &str, targets: &[String], new_major: u32, chosen: Option<&str>) -> Option<String> {
    let reachable = targets.iter().map(String::as_str).chain([current]);
    let mut candidates = reachable.filter(|version| major(version) == new_major);
    let version = match chosen {
        Some(chosen) => candidates.find(|version| *version == chosen),
        None if major(current) == new_major => Some(current),
        None => {
            candidates.filter(|version| !version.contains("limitless")).max_by_key(|version| numbers(version))
        }
    };
    version.map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_is_the_newest_of_a_new_major_and_the_present_one_of_the_same() {
        let targets = ["15.9", "17.9", "17.10", "17.11-limitless", "18.1"].map(String::from);
        let choose = |major, chosen| choose("15.4", &targets, major, chosen);
        assert_eq!(choose(17, None).unwrap(), "17.10");
        assert_eq!(choose(15, None).unwrap(), "15.4");
        assert_eq!(choose(15, Some("15.9")).unwrap(), "15.9");
        assert_eq!(choose(16, None), None);
        assert_eq!(choose(17, Some("18.1")), None);
        assert_eq!(choose(15, Some("15.3")), None);
    }

    #[test]
    fn versions_compare_by_number() {
        assert!(has_reached("17.10", "17.9"));
        assert!(!has_reached("17.9", "17.10"));
        assert!(!has_reached("18.1", "17.9"));
    }
}
