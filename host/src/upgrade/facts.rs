//! Reads the facts that determine how the new cluster is created, from the running seed over SQL and from its
//! control file.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use pgleap_common::pg_version::{Feature, PgVersion};
use pgleap_postgres::sql::{self, Session};
use pgleap_proto::node::Node;
use pgleap_system::error::{Code, Result, StepError, WithContext};

use super::initdb::{LocaleProvider, Origin};
use super::settings::Setting;
use crate::pg::control;

/// Facts of a running seed.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct SeedFacts {
    /// `server_version`, for people.
    pub version: String,
    /// For `initdb`.
    pub origin: Origin,
    /// Settings from its configuration files.
    pub settings: Vec<Setting>,
    /// Where the files are that settings name by relative paths.
    pub files: PathBuf,
    /// `hba_file`
    pub hba_file: PathBuf,
    /// `ident_file`
    pub ident_file: PathBuf,
    /// Databases that accept connections.
    pub databases: u32,
}

/// Names and values of the settings in configuration files, the last entry of each. Prefers the value in
/// effect. If a role, a database or the command line overrides it, takes the file's text. Includes entries
/// that wait for a restart, with the value in effect, since the cluster is known to work with that.
const SETTINGS: &str = "
    WITH f AS (
        SELECT name, setting, row_number() OVER (PARTITION BY lower(name) ORDER BY seqno DESC) AS last
        FROM pg_catalog.pg_file_settings
        WHERE name IS NOT NULL AND (error IS NULL OR error = 'setting could not be applied'))
    SELECT coalesce(s.name, f.name) AS name,
           coalesce(CASE WHEN s.source = 'configuration file' THEN pg_catalog.current_setting(f.name) END,
                    f.setting, '') AS value
    FROM f LEFT JOIN pg_catalog.pg_settings s ON lower(s.name) = lower(f.name)
    WHERE f.last = 1 ORDER BY 1";

/// Reads the settings that a server has from its configuration files.
pub async fn settings(session: &Session) -> std::result::Result<Vec<Setting>, tokio_postgres::Error> {
    let rows = session.query(SETTINGS, &[]).await?;
    rows.iter().map(|row| Ok(Setting { name: row.try_get("name")?, value: row.try_get("value")? })).collect()
}

/// Reads the facts. Those of a remote node have no settings and no files.
pub async fn read(seed: &Node) -> Result<SeedFacts> {
    let session = if seed.is_remote() {
        sql::connect_any(seed).await?
    } else {
        sql::connect(seed, "template1").await?
    };
    let context = || {
        format!("could not read the properties of node {} (PostgreSQL {})", seed.name, PgVersion(seed.major))
    };
    // The session's own settings would hide those of the files. A standby refuses serializable transactions.
    let reset = "RESET ALL; SET search_path = ''; SET default_transaction_isolation = 'read committed'";
    session.batch_execute(reset).await.with_context(context)?;
    let locale = match PgVersion(seed.major) {
        version if !version.has(Feature::DatabaseCollations) => {
            "'c' AS provider, NULL::text AS locale, NULL::text AS rules"
        }
        version if !version.has(Feature::IcuRules) => {
            "datlocprovider::text AS provider, daticulocale::text AS locale, NULL::text AS rules"
        }
        version if !version.has(Feature::BuiltinLocale) => {
            "datlocprovider::text AS provider, daticulocale::text AS locale, daticurules::text AS rules"
        }
        _ => "datlocprovider::text AS provider, datlocale::text AS locale, daticurules::text AS rules",
    };
    let row = session
        .query_one(
            &format!(
                "SELECT {locale}, datcollate::text AS collate, datctype::text AS ctype,
                        pg_catalog.pg_encoding_to_char(encoding)::text AS encoding,
                        (SELECT rolname::text FROM pg_catalog.pg_roles WHERE oid = 10) AS install_user,
                        (SELECT count(*) FROM pg_catalog.pg_database WHERE datallowconn) AS databases,
                        pg_catalog.current_setting('server_version') AS version,
                        CASE WHEN $1 THEN '' ELSE pg_catalog.current_setting('hba_file') END AS hba_file,
                        CASE WHEN $1 THEN '' ELSE pg_catalog.current_setting('ident_file') END AS ident_file
                 FROM pg_catalog.pg_database WHERE datname = 'template0'"
            ),
            &[&seed.is_remote()],
        )
        .await
        .with_context(context)?;
    let provider: String = row.try_get("provider").with_context(context)?;
    let provider = LocaleProvider::from_catalog(&provider).ok_or_else(|| {
        StepError::new(
            Code::SettingRejected,
            format!("{}: unknown locale provider \"{provider}\"", context()),
        )
    })?;
    let (data_checksums, wal_segment_size, mode, settings) = if seed.is_remote() {
        let sql = "SELECT current_setting('data_checksums')::boolean, \
            pg_size_bytes(current_setting('wal_segment_size'))";
        let row = session.query_one(sql, &[]).await.with_context(context)?;
        (row.get(0), row.get::<_, i64>(1).unsigned_abs(), 0, Vec::new())
    } else {
        let control = control::read(seed, Path::new(&seed.data_dir)).await?;
        let metadata = std::fs::metadata(&seed.data_dir)
            .with_context(|| format!("could not access \"{}\"", seed.data_dir))?;
        let settings = settings(&session).await.with_context(context)?;
        (
            control.data_checksum_version != 0,
            control.wal_segment_size,
            metadata.permissions().mode(),
            settings,
        )
    };
    let text = |column: &str| row.try_get::<_, String>(column).with_context(context);
    Ok(SeedFacts {
        version: text("version")?,
        origin: Origin {
            install_user: text("install_user")?,
            encoding: text("encoding")?,
            provider,
            collate: text("collate")?,
            ctype: text("ctype")?,
            locale: row.try_get("locale").with_context(context)?,
            icu_rules: row.try_get("rules").with_context(context)?,
            data_checksums,
            wal_segment_size,
            group_access: mode & 0o050 != 0,
        },
        settings,
        files: seed.data_dir.clone().into(),
        hba_file: text("hba_file")?.into(),
        ident_file: text("ident_file")?.into(),
        databases: u32::try_from(row.try_get::<_, i64>("databases").with_context(context)?)
            .with_context(context)?,
    })
}
