//! Transfers the configuration of the old primary, and applies the operator's choices to it.

use std::collections::HashMap;
use std::io;
use std::path::{Component, Path};

use pgleap_common::pg_version::Feature;
use pgleap_common::units::parse_size;
use pgleap_host::upgrade::config_copy::copy_rules;
use pgleap_host::upgrade::facts::{self, SeedFacts};
use pgleap_host::upgrade::initdb::LocaleProvider;
use pgleap_host::upgrade::settings::{Input, translate};
use pgleap_host::upgrade::settings_table::FILES;
use pgleap_postgres::sql::literal;
use pgleap_postgres::{counters, neighbors, sql};
use pgleap_proto::node::Node;
use pgleap_proto::traffic::locale::Provider;
use pgleap_proto::traffic::{ConfigurationReply, CopyOptions, Locale, SchemaReply, SourceTablespace};
use pgleap_system::durable;
use pgleap_system::error::{Result, StepError, WithContext};

const RULES: [&str; 2] = ["pg_hba.conf", "pg_ident.conf"];

/// The properties that [`crate::replication::globals`] does not cover. `PARAMETERS` stands for the privileges on settings.
const STATEMENTS: &str = "WITH acls(object, acl) AS (SELECT format('TABLESPACE %I', spcname), spcacl \
      FROM pg_tablespace PARAMETERS)
    SELECT string_agg(statement, ';' ORDER BY stage) FROM (
      SELECT 1, format('ALTER TABLESPACE %1$I OWNER TO %2$s; COMMENT ON TABLESPACE %1$I IS %3$L', spcname, \
        spcowner::regrole, shobj_description(oid, 'pg_tablespace')) FROM pg_tablespace
      UNION ALL SELECT 2, format('ALTER TABLESPACE %I SET (%I = %L)', spcname, option_name, option_value) \
      FROM pg_tablespace, pg_options_to_table(spcoptions)
      UNION ALL SELECT 2, format('GRANT %s ON %s TO %s %s', privilege_type, object, CASE grantee WHEN 0 THEN 'PUBLIC' \
        ELSE grantee::regrole::text END,
        CASE WHEN is_grantable THEN 'WITH GRANT OPTION' END) FROM acls, aclexplode(nullif(acl, '{}'))
      UNION ALL SELECT 2, format('SECURITY LABEL FOR %I ON %s %s IS %L', provider, o.type, o.identity, label)
        FROM pg_shseclabel, pg_identify_object(classoid, objoid, 0) AS o WHERE provider !~ '^pgleap'
      UNION ALL SELECT 2, format('ALTER DATABASE %I SET %I = %L', datname, option_name, option_value) \
      FROM pg_db_role_setting JOIN pg_database d ON d.oid = setdatabase,
        pg_options_to_table(setconfig) \
        WHERE setrole = 0 AND option_name = 'default_transaction_read_only') AS s(stage, statement)";

/// On the old primary's host.
pub async fn pack(node: &Node, state_dir: &Path) -> Result<ConfigurationReply> {
    if node.is_remote() {
        return super::remote::configuration::pack(node).await;
    }
    let context = || format!("could not read the configuration of node {}", node.name);
    let (facts, mut files) = (facts::read(node).await?, HashMap::new());
    let rules = tempfile::tempdir_in(state_dir).with_context(context)?;
    for (file, name) in [&facts.hba_file, &facts.ident_file].into_iter().zip(RULES) {
        copy_rules(file, rules.path(), name, node.major)?;
    }
    read_files(rules.path(), Path::new(""), &mut files).with_context(context)?;
    let known = &FILES.iter().map(|name| (*name).to_owned()).collect();
    let input = Input {
        settings: &facts.settings,
        seed_data_dir: &facts.files,
        new_data_dir: &facts.files,
        old_major: node.major,
        major: node.major,
        known,
        databases: 0,
        wal_segment_size: 0,
    };
    for file in translate(&input).files {
        read_files(&facts.files, &file, &mut files).with_context(context)?;
    }

    let session = sql::connect_any(node).await?;
    session.batch_execute("SET quote_all_identifiers = on").await.with_context(context)?;
    let parameters = if session.version().has(Feature::ParameterPrivileges) {
        "UNION ALL SELECT format('PARAMETER %I', parname), paracl FROM pg_parameter_acl"
    } else {
        ""
    };
    let statements = session
        .query_one(&STATEMENTS.replace("PARAMETERS", parameters), &[])
        .await
        .with_context(context)?
        .get(0);
    let rows = session
        .query("SELECT spcname::text, pg_tablespace_location(oid) FROM pg_tablespace WHERE oid >= 16384", &[])
        .await;
    let tablespaces = rows
        .with_context(context)?
        .iter()
        .map(|row| SourceTablespace { name: row.get(0), location: row.get(1) })
        .collect();
    let counters = counters::of_primary(&session).await?;
    Ok(ConfigurationReply {
        facts: serde_json::to_vec(&facts).with_context(context)?,
        files,
        tablespaces,
        statements,
        next_xid: counters.xid,
        next_oid: counters.oid,
        lsn: neighbors::wal_position(&session).await?.0,
    })
}

fn read_files(root: &Path, relative: &Path, files: &mut HashMap<String, Vec<u8>>) -> io::Result<()> {
    let path = root.join(relative);
    if path.is_dir() {
        for entry in std::fs::read_dir(path)? {
            read_files(root, &relative.join(entry?.file_name()), files)?;
        }
    } else if path.exists() {
        files.insert(relative.to_string_lossy().into_owned(), std::fs::read(path)?);
    }
    Ok(())
}

/// On the new primary's host: writes the files into a directory, and returns facts that refer to it.
pub fn unpack(reply: &ConfigurationReply, options: &CopyOptions, directory: &Path) -> Result<SeedFacts> {
    let context = || "could not copy the configuration";
    for (name, content) in &reply.files {
        if !Path::new(name).components().all(|part| matches!(part, Component::Normal(_) | Component::CurDir))
        {
            return Err(StepError::unspecified(format!("invalid file name \"{name}\"")).context(context()));
        }
        let path = directory.join(name);
        durable::private_directory(path.parent().unwrap_or(directory))
            .and_then(|()| durable::write(&path, content))
            .with_context(context)?;
    }
    let [hba_file, ident_file] = RULES.map(|name| directory.join(name));
    let mut facts = SeedFacts {
        files: directory.to_owned(),
        hba_file,
        ident_file,
        ..serde_json::from_slice(&reply.facts).with_context(context)?
    };
    let origin = &mut facts.origin;
    if let Some(locale) = &options.locale {
        [origin.collate, origin.ctype] = of_libc(locale).map(str::to_owned);
        (origin.encoding, origin.locale, origin.icu_rules) =
            (locale.encoding.clone(), Some(locale.name.clone()), None);
        origin.provider = match locale.provider() {
            Provider::Libc => LocaleProvider::Libc,
            Provider::Icu => LocaleProvider::Icu,
            Provider::Builtin => LocaleProvider::Builtin,
        };
    }
    if options.wal_segment_size > 0 {
        origin.wal_segment_size = options.wal_segment_size;
        // The server needs room for two segments. initdb writes suitable values.
        facts.settings.retain(|one| {
            !["min_wal_size", "max_wal_size"].contains(&one.name.as_str())
                || parse_size(&one.value).is_ok_and(|size| size >= 2 * options.wal_segment_size)
        });
    }
    Ok(facts)
}

/// `LC_COLLATE` and `LC_CTYPE`. Text search and some extensions use the latter with every provider.
fn of_libc(locale: &Locale) -> [&str; 2] {
    match locale.provider() {
        Provider::Libc => [&locale.name, &locale.name],
        _ if locale.name != "C" && locale.encoding.replace('-', "").eq_ignore_ascii_case("utf8") => {
            ["C", "C.UTF-8"]
        }
        _ => ["C", "C"],
    }
}

/// The options of `CREATE DATABASE` for a chosen locale.
pub fn database_options(locale: &Locale) -> String {
    let [collate, ctype] = of_libc(locale).map(literal);
    let provider = match locale.provider() {
        Provider::Libc => String::new(),
        Provider::Icu => format!("LOCALE_PROVIDER icu ICU_LOCALE {}", literal(&locale.name)),
        Provider::Builtin => format!("LOCALE_PROVIDER builtin BUILTIN_LOCALE {}", literal(&locale.name)),
    };
    format!("ENCODING {} LC_COLLATE {collate} LC_CTYPE {ctype} {provider}", literal(&locale.encoding))
}

/// The options of `CREATE DATABASE` on a server whose `template0` lacks the chosen locale.
pub fn options_of(dump: &SchemaReply, locale: Option<&Locale>) -> String {
    locale.map_or_else(
        || dump.options.clone(),
        |locale| format!("{} {}", database_options(locale), dump.options_without_locale),
    )
}
