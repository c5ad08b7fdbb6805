//! The common ways to write a value are accepted, and a hint suggests only what is valid.

use super::*;

fn with(lines: &str) -> Result<FleetSpec, FleetError> {
    parse(&broken(&[(OPTIONS, &format!("{lines}\n{OPTIONS}"))]), "f")
}

fn only_fault<T: std::fmt::Debug>(result: Result<T, FleetError>) -> Fault {
    let error = result.unwrap_err();
    let [fault] = error.faults.as_slice() else { panic!("{error}") };
    fault.clone()
}

#[test]
fn durations() {
    let soak = |text: &str| {
        with(&format!("[[wave]]\nrest = true\nsoak = \"{text}\"")).map(|spec| spec.waves[0].soak_ms)
    };
    for (text, ms) in
        [("10m", 600_000), ("10min", 600_000), ("250 ms", 250), ("0s", 0), ("30d", 2_592_000_000)]
    {
        assert_eq!(soak(text), Ok(ms), "{text}");
    }
    for text in ["", "10", "m", "-1s", "1.5h", "10 weeks", "99999999999999999999s", "9000h"] {
        assert_eq!(only_fault(soak(text)).key, "wave.soak", "{text}");
    }
}

#[test]
fn sizes() {
    let lag = |value: &str| {
        with(&format!("[cluster.traffic]\nmax_lag_bytes = {value}"))
            .map(|spec| spec.clusters[0].traffic.lag.max_lag_bytes)
    };
    for value in ["1048576", "1_048_576", "0x100000", "\"1MB\"", "\"1024 kB\"", "\"1MiB\""] {
        assert_eq!(lag(value), Ok(1 << 20), "{value}");
    }
    for value in ["0", "-1", "\"0MB\"", "\"1.5GB\"", "true"] {
        assert_eq!(only_fault(lag(value)).key, "cluster.traffic.max_lag_bytes", "{value}");
    }
}

#[test]
fn suggested_values_are_valid() {
    let traffic =
        ["acquire", "hold", "terminate_blockers", "read_max_age", "max_lag_bytes", "read_max_lag_bytes"];
    let guard = ["warn_free", "hold_free", "release_free"];
    for (table, keys) in [("[cluster.traffic]", traffic.as_slice()), ("[cluster.guard]", &guard)] {
        for key in keys {
            let hint = only_fault(with(&format!("{table}\n{key} = 1.5"))).hint;
            let (_, value) = hint.trim_end_matches('.').split_once(" = ").unwrap();
            with(&format!("{table}\n{key} = {value}")).unwrap();
        }
    }
    assert!(only_fault(with("[cluster.traffic]\nhold = 15")).hint.contains("hold = \"15s\""));
}

#[test]
fn only_an_optional_key_can_be_omitted() {
    let hint = |from, to| only_fault(parse(&broken(&[(from, to)]), "f")).hint;
    assert!(!hint("\"production\"", "\"\"").contains("omit"));
    assert!(hint("version = 15", "version = 15\nsuperuser = \"\"").contains("omit"));
}

#[test]
fn dates_need_no_quotes() {
    for until in ["2030-06-30", "\"2030-06-30\""] {
        let spec =
            with(&format!("[[cluster.waiver]]\ncheck = \"c\"\nreason = \"r\"\nuntil = {until}")).unwrap();
        assert_eq!(spec.clusters[0].waivers[0].until, jiff::civil::date(2030, 6, 30));
    }
}

#[test]
fn days_and_times() {
    let window = |days: &str, from: &str| {
        with(&format!("[[window]]\ndays = [{days}]\nfrom = {from}\nto = \"23:00\"\nzone = \"UTC\""))
    };
    for from in ["\"09:00\"", "\"9:00\"", "\"09:00:00\"", "09:00:00"] {
        let spec = window("\"Sat\", \"SUNDAY\", \"tues\"", from).unwrap();
        assert_eq!(spec.windows[0].days, ["sat", "sun", "tue"]);
        assert_eq!(spec.windows[0].from, 540);
    }
    for days in ["\"s\"", "\"saturn\""] {
        assert_eq!(only_fault(window(days, "\"09:00\"")).key, "window.days");
    }
    for from in ["\"9\"", "\"9:0\"", "\":30\"", "\"24:01\"", "09:00:30", "2030-06-30"] {
        assert_eq!(only_fault(window("", from)).key, "window.from", "{from}");
    }
}

#[test]
fn choices_ignore_case() {
    let spec = with("[cluster.traffic]\nsession_pools = \"Reconnect\"").unwrap();
    assert!(spec.clusters[0].traffic.close_session_pools);
}

#[test]
fn characters_that_look_like_syntax_are_named() {
    for (line, character, column) in [
        ("name =\u{a0}\"production\"", "U+00A0", 7),
        ("name\u{2009}= \"production\"", "U+2009", 5),
        ("\u{200b}name = \"production\"", "U+200B", 1),
        ("name = “production”", "U+201C", 8),
    ] {
        let error = parse(&broken(&[("name = \"production\"", line)]), "f").unwrap_err();
        let fault = &error.faults[0];
        assert!(fault.message.contains(character) && fault.column == column, "{error}");
    }
    // In strings and comments they are not the cause of an error.
    let error = parse(&broken(&[("\"production\"", "\"a\u{a0}b\" x # “c”")]), "f").unwrap_err();
    assert!(!error.to_string().contains("U+"), "{error}");
}

#[test]
fn clone_rate_is_in_the_range_of_pg_basebackup() {
    for (rate, is_valid) in [("31kB", false), ("32kB", true), ("1GB", true), ("1025MB", false)] {
        let text = broken(&[(OPTIONS, &format!("{OPTIONS}\nclone_rate = '{rate}'"))]);
        assert_eq!(parse(&text, "f").is_ok(), is_valid, "{rate}");
    }
}

#[test]
fn lag_is_limited_by_time_unless_the_operator_has_chosen_bytes() {
    let limits = |line: &str| {
        let lag = with(&format!("[cluster.traffic]\n{line}")).unwrap().clusters[0].traffic.lag;
        (lag.max_lag_ms, lag.read_max_lag_bytes)
    };
    assert_eq!(limits(""), (Some(1_000), 0));
    assert_eq!(limits("max_lag_bytes = '16MB'\nread_max_lag_bytes = '1MB'"), (None, 1 << 20));
    assert_eq!(limits("read_max_age = '0s'"), (Some(1_000), 64 << 20));
}
