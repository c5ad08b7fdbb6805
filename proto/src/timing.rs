//! The names of the parts of a switchover.

/// The documented name of a part of a switchover. Timings are stored under the names of the gRPC methods.
pub fn part_name(timing: &str) -> &str {
    match timing {
        "arm" => "prepare",
        "fence" => "lock out",
        "settle" => "catch up",
        "seal" => "confirm",
        "decide" => "decision",
        "lead" => "open",
        "follow" => "reverse",
        other => other,
    }
}
