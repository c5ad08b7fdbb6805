//! Leaves out what has to differ if the clusters replicate through pglogical.

use super::{Definitions, Object};

/// Omits the extension, its schema and its settings, which are pgleap's own. PostgreSQL 9.6 has the cache size of a
/// sequence in no catalog, so neither cluster reports it.
pub(super) fn omit(all: &mut Definitions) {
    all.retain(|Object { kind, name, .. }, parts| {
        parts.retain(|part| match part.aspect.as_str() {
            "setting" => {
                !part.subject.contains(" \"pglogical.")
                    && ![" output_plugin_libraries", " log_error_verbosity"]
                        .iter()
                        .any(|name| part.subject.ends_with(name))
            }
            aspect => aspect != "cache",
        });
        match kind.trim_start_matches("details of ") {
            "schema" | "extension" => name != "pglogical",
            _ => !name.starts_with("pglogical."),
        }
    });
}

#[cfg(test)]
mod tests {
    use super::super::Part;
    use super::*;

    #[test]
    fn only_pgleaps_objects_and_settings_are_omitted() {
        let part = |subject: &str| Part {
            subject: subject.into(),
            aspect: "setting".into(),
            text: String::new(),
            meaning: None,
        };
        let parts = vec![part("setting work_mem"), part("setting \"pglogical.conflict_resolution\"")];
        let objects = [
            ("database", "pglogical"),
            ("details of extension", "pglogical"),
            ("schema", "pglogical"),
            ("table", "pglogical.node"),
            ("table", "public.pglogical"),
        ];
        let mut all = Definitions::from_iter(objects.map(|(kind, name)| {
            (Object { database: String::new(), kind: kind.into(), name: name.into() }, parts.clone())
        }));
        omit(&mut all);
        assert_eq!(Vec::from_iter(all.keys().map(|object| object.kind.as_str())), ["database", "table"]);
        assert!(all.values().all(|kept| kept[..] == parts[..1]));
    }
}
