//! `[[notify]]`: who is told what. Programs and secrets are only named here: every viewer reads the fleet file, and an
//! operator may start nothing of his own on a coordinator's host.

use http::Uri;
use serde::{Deserialize, Serialize};

use super::section::Section;

/// What receivers can be told.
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

/// A receiver of notifications. It has one of `url`, `url_file` and `program`. Files lie in the coordinators' own directory.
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
}

/// A URL that can be called, or why not. The reason does not repeat it.
///
/// # Errors
/// When it is none of HTTP or HTTPS, or has a login.
pub fn receiver_url(text: &str) -> Result<Uri, &'static str> {
    let url = text.parse::<Uri>().ok().filter(|url| matches!(url.scheme_str(), Some("http" | "https")));
    let url = url.ok_or("is no URL of http or https")?;
    match url.authority() {
        Some(at) if at.as_str().contains('@') => Err("has a login, which is never sent"),
        Some(at) if !at.host().is_empty() && (at.port().is_some() || at.as_str() == at.host()) => Ok(url),
        _ => Err("has no host, or a wrong port"),
    }
}

pub(super) fn receivers(sections: Vec<Section<'_, '_>>) -> Vec<NotifySpec> {
    let mut all: Vec<NotifySpec> = Vec::new();
    for mut section in sections {
        let name = section.text("name", "\"on-call\"");
        if !name.is_empty() && all.iter().any(|other| other.name == name) {
            section.fault(
                "name",
                format!("\"{name}\" is there twice"),
                "give each receiver a name of its own",
            );
        }
        let url = section.optional_text("url", "\"https://hooks.example.com/pgleap\"");
        if let Some(Err(why)) = url.as_deref().map(receiver_url) {
            section.fault("url", why, "write url = \"https://HOST/PATH\"");
        }
        let [url_file, program, secret_file] = ["url_file", "program", "secret_file"].map(|key| {
            let file = section.optional_text(key, "\"on-call\"");
            if file.as_ref().is_some_and(|file| file.contains('/') || file.starts_with('.')) {
                section.fault(
                    key,
                    "is no plain name of a file",
                    "put the file into /etc/pgleap/notify of each coordinator, and write only its name",
                );
            }
            file
        });
        if [&url, &url_file, &program].into_iter().flatten().count() != 1 {
            section.reader.fault(
                &section.path,
                "needs exactly one of url, url_file and program",
                "write a [[notify]] for each receiver",
            );
        }
        let events = section.list("events", "[\"stopped\"]");
        if let Some(unknown) = events.iter().find(|event| !EVENTS.contains(&event.as_str())) {
            section.fault(
                "events",
                format!("\"{unknown}\" is not known"),
                format!("write some of {}", EVENTS.join(", ")),
            );
        }
        section.finish();
        all.push(NotifySpec { name, url, url_file, program, secret_file, events });
    }
    all
}
