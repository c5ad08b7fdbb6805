//! `[[notify]]`: the receivers of notifications. Programs and secrets are referenced only by name, because every
//! viewer can read the fleet file, and operators must not run arbitrary programs on a coordinator's host.

use http::Uri;
use serde::{Deserialize, Serialize};

use super::section::Section;

/// The events that receivers can subscribe to.
pub const EVENTS: [&str; 9] = [
    "gate-reached",
    "stopped",
    "needs-attention",
    "switched",
    "taken-back",
    "disk-in-danger",
    "certificate-ending",
    "cancelled",
    "finished",
];

/// A receiver of notifications. It has one of `url`, `url_file` and `program`. Files are in the coordinator's notify directory.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct NotifySpec {
    /// The log remembers by this name what was sent.
    pub name: String,
    /// Where to send a POST.
    pub url: Option<String>,
    /// A file with such a URL.
    pub url_file: Option<String>,
    /// A program that reads the body.
    pub program: Option<String>,
    /// A file with the key that signs.
    pub secret_file: Option<String>,
    /// Some of [`EVENTS`]. Empty: all.
    pub events: Vec<String>,
    /// The format of the body.
    pub format: NotifyFormat,
}

/// The format of a notification's body.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum NotifyFormat {
    /// A JSON object, which Slack accepts too.
    #[default]
    Json,
    /// An alert for Prometheus Alertmanager, which is repeated while its condition lasts.
    Alertmanager,
}

/// Parses an HTTP or HTTPS URL without credentials. The error does not repeat the URL, which may be secret.
pub fn receiver_url(text: &str) -> Result<Uri, &'static str> {
    let url = text.parse::<Uri>().ok().filter(|url| matches!(url.scheme_str(), Some("http" | "https")));
    let url = url.ok_or("is not an HTTP or HTTPS URL")?;
    match url.authority() {
        Some(at) if at.as_str().contains('@') => Err("contains credentials, which are never sent"),
        Some(at) if !at.host().is_empty() && (at.port().is_some() || at.as_str() == at.host()) => Ok(url),
        _ => Err("has no host or an invalid port"),
    }
}

pub(super) fn receivers(sections: Vec<Section<'_, '_>>) -> Vec<NotifySpec> {
    let mut all: Vec<NotifySpec> = Vec::new();
    for mut section in sections {
        let name = section.text("name", "\"on-call\"");
        if !name.is_empty() && all.iter().any(|other| other.name == name) {
            section.fault(
                "name",
                format!("duplicate receiver name \"{name}\""),
                "Give each receiver its own name.",
            );
        }
        let url = section.optional_text("url", "\"https://hooks.example.com/pgleap\"");
        if let Some(Err(why)) = url.as_deref().map(receiver_url) {
            section.fault("url", format!("the value {why}"), "Use url = \"https://HOST/PATH\".");
        }
        let [url_file, program, secret_file] = ["url_file", "program", "secret_file"].map(|key| {
            let file = section.optional_text(key, "\"on-call\"");
            if file.as_ref().is_some_and(|file| file.contains('/') || file.starts_with('.')) {
                section.fault(
                    key,
                    "expected a file name without a directory",
                    "Put the file in /etc/pgleap/notify on each coordinator, and specify only its name.",
                );
            }
            file
        });
        if [&url, &url_file, &program].into_iter().flatten().count() != 1 {
            section.reader.fault(
                &section.path,
                "exactly one of url, url_file and program is required",
                "Use a separate [[notify]] for each receiver.",
            );
        }
        let events: Vec<String> =
            section.list("events", "[\"stopped\"]").iter().map(|event| event.to_ascii_lowercase()).collect();
        if let Some(unknown) = events.iter().find(|event| !EVENTS.contains(&event.as_str())) {
            section.fault(
                "events",
                format!("unknown event \"{unknown}\""),
                format!("Valid events are {}.", EVENTS.join(", ")),
            );
        }
        let format = match section.optional_choice("format", &["json", "alertmanager"]) {
            Some("alertmanager") => NotifyFormat::Alertmanager,
            _ => NotifyFormat::Json,
        };
        section.finish();
        all.push(NotifySpec { name, url, url_file, program, secret_file, events, format });
    }
    all
}
