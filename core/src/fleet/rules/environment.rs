//! `environment` is for variables that help tools find their files. It must not contain secrets, because
//! every viewer can read the fleet file. It must not load code, because the programs run as the
//! owner of the data.
//!
//! The rule applies only to new files. A file that was stored before the rule existed stays valid.

use std::collections::BTreeMap;

use super::super::reader::Reader;
use super::super::spec::FleetSpec;

/// Names beginning with these words make a program, or an interpreter that it starts, load or run something.
const LOADING: [&str; 24] = [
    "LD_",
    "DYLD_",
    "GCONV_PATH",
    "GLIBC_TUNABLES",
    "LOCPATH",
    "MALLOC_",
    "OPENSSL_",
    "GIO_",
    "BASH_",
    "ENV",
    "IFS",
    "SHELLOPTS",
    "PS4",
    "PROMPT_COMMAND",
    "PATH",
    "PYTHON",
    "PERL",
    "RUBY",
    "GEM_",
    "NODE_",
    "JAVA_TOOL_OPTIONS",
    "JDK_JAVA_OPTIONS",
    "_JAVA_OPTIONS",
    "PGSYSCONFDIR",
];
/// Words in the names of variables that contain secrets.
const SECRET: [&str; 8] =
    ["PASSWORD", "PASSWD", "PASSPHRASE", "SECRET", "TOKEN", "CREDENTIAL", "PRIVATE", "ACCESS_KEY"];

pub(super) fn apply(spec: &FleetSpec, reader: &Reader<'_>) {
    for (c, cluster) in spec.clusters.iter().enumerate() {
        check(reader, &format!("cluster[{c}].old.environment"), &cluster.old.environment);
        check(reader, &format!("cluster[{c}].new.environment"), &cluster.new.environment);
    }
}

fn check(reader: &Reader<'_>, key: &str, environment: &BTreeMap<String, String>) {
    for (name, value) in environment {
        if loads_code(name) {
            let message = format!("{name} controls which code runs as the owner of the data");
            let hint = "Remove it. LD_LIBRARY_PATH can be set for the agent's service, whose child processes inherit it.";
            reader.fault(&format!("{key}.{name}"), message, hint);
        } else if is_secret(name, value) {
            let message = format!("{name} contains a secret, but every viewer can read the fleet file");
            let hint = "Remove it. Put PostgreSQL passwords in passfile, and those of other tools in their own files on the host.";
            reader.fault(&format!("{key}.{name}"), message, hint);
        }
    }
}

fn loads_code(name: &str) -> bool {
    let whole = |known: &str| matches!(known, "ENV" | "IFS" | "PS4" | "PATH");
    LOADING.iter().any(|known| if whole(known) { name == *known } else { name.starts_with(known) })
}

fn is_secret(name: &str, value: &str) -> bool {
    let name = name.to_ascii_uppercase();
    // The name of a file that contains a secret is no secret.
    let is_file = name.ends_with("FILE") || name.ends_with("PATH") || name.ends_with("DIR");
    let in_url = value.split_once("://").is_some_and(|(_, rest)| {
        let authority = rest.split(['/', '?', '#']).next().unwrap_or_default();
        authority.rsplit_once('@').is_some_and(|(user, _)| user.contains(':'))
    });
    in_url || !is_file && (name.ends_with("_KEY") || SECRET.iter().any(|word| name.contains(word)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_loads_code_or_is_secret_is_named() {
        for name in ["LD_PRELOAD", "LD_LIBRARY_PATH", "PATH", "PYTHONPATH", "PERL5OPT", "BASH_ENV"] {
            assert!(loads_code(name), "{name}");
        }
        for (name, value) in [
            ("PGPASSWORD", "x"),
            ("AWS_SECRET_ACCESS_KEY", "x"),
            ("WALG_LIBSODIUM_KEY", "x"),
            ("HTTPS_PROXY", "http://ann:secret@proxy:3128/"),
        ] {
            assert!(is_secret(name, value) && !loads_code(name), "{name}");
        }
        for (name, value) in [
            ("WALG_S3_PREFIX", "s3://backups/ledger"),
            ("AWS_SHARED_CREDENTIALS_FILE", "/etc/postgresql/aws"),
            ("PGPASSFILE", "/var/lib/postgresql/.pgpass"),
            ("HTTPS_PROXY", "http://proxy:3128"),
            ("PATHOLOGICAL", "1"),
            ("TZ", "UTC"),
        ] {
            assert!(!is_secret(name, value) && !loads_code(name), "{name}");
        }
    }
}
