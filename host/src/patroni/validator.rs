//! Shared code to validate a member's file and a template. It collects the problems of one file in order.

use pgleap_proto::agent::Complaint;

/// Collects everything that is wrong with a file.
pub(super) struct Validator<'f> {
    path: &'f str,
    complaints: Vec<Complaint>,
}

impl<'f> Validator<'f> {
    pub(super) fn new(path: &'f str) -> Self {
        Validator { path, complaints: Vec::new() }
    }

    pub(super) fn report(&mut self, problem: String, hint: impl Into<String>) {
        self.complaints.push(super::complaint(format!("{}: {problem}", self.path), hint));
    }

    pub(super) fn finish(self) -> Vec<Complaint> {
        self.complaints
    }
}

/// The port at the end of `host:port`, if there is one.
pub(super) fn port(place: &str) -> Option<u32> {
    place.rsplit_once(':').and_then(|(_, port)| port.trim().parse().ok())
}

#[cfg(test)]
pub(super) mod testing {
    use pgleap_proto::node::Node;

    use super::*;

    /// The new node, either as the seed of the old major or as itself.
    pub(crate) fn node(major: u32) -> Node {
        Node {
            name: "n1".into(),
            address: "10.0.0.3".into(),
            port: 5433,
            socket_dir: "/run/ledger".into(),
            data_dir: format!("/srv/{major}/ledger"),
            bin_dir: format!("/usr/lib/postgresql/{major}/bin"),
            superuser: "admin".into(),
            major,
            ..Node::default()
        }
    }

    /// Checks that each edit of a correct file (old text, new text) causes exactly one complaint, with the
    /// given words in its message and in its hint.
    #[track_caller]
    pub(crate) fn assert_each_edit_is_reported(
        path: &str,
        valid: &str,
        validated: impl Fn(&str) -> Vec<Complaint>,
        edits: &[(&str, &str, &str, &str)],
    ) {
        for (old, new, what, hint) in edits {
            assert!(valid.contains(old), "{old}");
            let complaints = validated(&valid.replacen(old, new, 1));
            let [one] = complaints.as_slice() else { panic!("{new}: {complaints:#?}") };
            assert!(one.what.starts_with(&format!("{path}: ")) && one.what.contains(what), "{new}: {one:?}");
            assert!(one.cure.contains(hint), "{new}: {one:?}");
        }
    }
}
