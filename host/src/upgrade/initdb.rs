//! Computes the options for `initdb` of the new major, so that `pg_upgrade` accepts its cluster.

use pgleap_common::pg_version::{Feature, PgVersion};

/// The library that compares strings (`pg_database.datlocprovider`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum LocaleProvider {
    /// The operating system's C library.
    Libc,
    /// ICU, from PostgreSQL 15 on as a database's default.
    Icu,
    /// PostgreSQL itself, from 17 on.
    Builtin,
}

impl LocaleProvider {
    /// From `datlocprovider`.
    pub fn from_catalog(letter: &str) -> Option<LocaleProvider> {
        match letter {
            "c" => Some(LocaleProvider::Libc),
            "i" => Some(LocaleProvider::Icu),
            "b" => Some(LocaleProvider::Builtin),
            _ => None,
        }
    }
}

/// Facts of the old cluster that determine the options. Locale and encoding are those of template0:
/// `pg_upgrade` compares (before 16) or transfers (from 16 on) only those.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Origin {
    /// Name of the role with OID 10. `pg_upgrade` runs as this role and refuses any other.
    pub install_user: String,
    /// For example `UTF8`.
    pub encoding: String,
    /// The library that compares strings.
    pub provider: LocaleProvider,
    /// `datcollate`
    pub collate: String,
    /// `datctype`
    pub ctype: String,
    /// `daticulocale` or `datlocale`, for ICU and builtin.
    pub locale: Option<String>,
    /// `daticurules`
    pub icu_rules: Option<String>,
    /// Whether data checksums are on, from the control file.
    pub data_checksums: bool,
    /// Size in bytes.
    pub wal_segment_size: u64,
    /// Whether the group can read the data directory (mode 0750).
    pub group_access: bool,
}

/// Options for `initdb` of `major`, without `-D`.
///
/// `--no-data-checksums` exists from 18 on. It is needed there, because checksums became the default and
/// `pg_upgrade` refuses clusters that differ in them (`controldata.c`). `--locale-provider` exists from 15
/// on, ICU rules from 16, the builtin provider from 17.
///
/// Authentication options do not matter, since pgleap replaces pg_hba.conf before the cluster starts.
/// `reject` for hosts keeps the cluster closed if that ever fails.
pub fn options(origin: &Origin, major: u32) -> Vec<String> {
    let mut options = vec![
        format!("--username={}", origin.install_user),
        format!("--encoding={}", origin.encoding),
        format!("--lc-collate={}", origin.collate),
        format!("--lc-ctype={}", origin.ctype),
        format!("--wal-segsize={}", origin.wal_segment_size / (1024 * 1024)),
        "--auth-local=peer".to_owned(),
        "--auth-host=reject".to_owned(),
    ];
    if PgVersion(major).has(Feature::QuietInitdb) {
        options.push("--no-instructions".to_owned());
    }
    let locale = origin.locale.as_deref().unwrap_or_default();
    match origin.provider {
        LocaleProvider::Libc if PgVersion(major).has(Feature::DatabaseCollations) => {
            options.push("--locale-provider=libc".to_owned())
        }
        LocaleProvider::Libc => {}
        LocaleProvider::Icu => {
            options.push("--locale-provider=icu".to_owned());
            options.push(format!("--icu-locale={locale}"));
            if let Some(rules) = origin
                .icu_rules
                .as_ref()
                .filter(|rules| PgVersion(major).has(Feature::IcuRules) && !rules.is_empty())
            {
                options.push(format!("--icu-rules={rules}"));
            }
        }
        LocaleProvider::Builtin => {
            options.push("--locale-provider=builtin".to_owned());
            options.push(format!("--builtin-locale={locale}"));
        }
    }
    match (origin.data_checksums, PgVersion(major).has(Feature::ChecksumsByDefault)) {
        (true, _) => options.push("--data-checksums".to_owned()),
        (false, true) => options.push("--no-data-checksums".to_owned()),
        (false, false) => {}
    }
    if origin.group_access {
        options.push("--allow-group-access".to_owned());
    }
    options
}

#[cfg(test)]
mod tests {
    use super::*;

    fn origin() -> Origin {
        Origin {
            install_user: "postgres".into(),
            encoding: "UTF8".into(),
            provider: LocaleProvider::Libc,
            collate: "de_DE.UTF-8".into(),
            ctype: "C".into(),
            locale: None,
            icu_rules: None,
            data_checksums: false,
            wal_segment_size: 64 << 20,
            group_access: false,
        }
    }

    fn has(options: &[String], option: &str) -> bool {
        options.iter().any(|o| o == option)
    }

    #[test]
    fn follows_the_old_cluster() {
        let options = options(&origin(), 18);
        for expected in [
            "--username=postgres",
            "--encoding=UTF8",
            "--lc-collate=de_DE.UTF-8",
            "--lc-ctype=C",
            "--wal-segsize=64",
            "--locale-provider=libc",
            "--no-data-checksums",
        ] {
            assert!(has(&options, expected), "{expected} in {options:?}");
        }
        assert!(!has(&options, "--allow-group-access"));
    }

    #[test]
    fn checksums_are_stated_whenever_the_default_would_differ() {
        let on = Origin { data_checksums: true, ..origin() };
        assert!(has(&options(&on, 18), "--data-checksums"));
        assert!(has(&options(&on, 15), "--data-checksums"));
        // 17 does not have this option.
        assert!(!options(&origin(), 17).iter().any(|o| o.contains("checksums")));
    }

    #[test]
    fn providers() {
        let icu = Origin {
            provider: LocaleProvider::Icu,
            locale: Some("en-US-u-kn".into()),
            icu_rules: Some("&a < b".into()),
            ..origin()
        };
        assert!(has(&options(&icu, 18), "--icu-locale=en-US-u-kn"));
        assert!(has(&options(&icu, 18), "--icu-rules=&a < b"));
        assert!(!options(&icu, 15).iter().any(|o| o.starts_with("--icu-rules")));
        let builtin =
            Origin { provider: LocaleProvider::Builtin, locale: Some("C.UTF-8".into()), ..origin() };
        assert!(has(&options(&builtin, 18), "--builtin-locale=C.UTF-8"));
        assert!(!options(&origin(), 14).iter().any(|o| o.starts_with("--locale-provider")));
    }
}
