//! The new member on this host: its Patroni's file, its archive, and what `finish` changes for it in the installer's layout.

use std::collections::BTreeMap;

use pgleap_common::patroni::Config;
use pgleap_host::patroni::links::{Links, through};
use pgleap_host::patroni::takeover_files::{member_file, replaced};
use pgleap_proto::node::Node;
use pgleap_system::config::TakeoverConfig;
use pgleap_system::error::{Result, WithContext};
use serde_json::json;

use super::findings::{Kind, Topic};
use super::layout::Versions;
use super::member::Member;
use super::patroni_file::{Live, generate};
use super::pgbackrest::{self, Destination, PgBackRest};
use super::service::{HOLD_UNIT, SYSTEMCTL, hold_unit};
use super::surroundings::Effects;
use super::{Input, parent, read, refusal, word};

pub(super) const LINKS_UNIT: &str = "pgleap-move-links.service";

/// The default is that of a host without a new node.
#[derive(Debug, Default)]
pub(super) struct Successor {
    /// The file of its Patroni.
    pub yaml: String,
    pub takeover: Option<TakeoverConfig>,
    pub backup: PgBackRest,
    /// The installer's variables that must change after the finish.
    pub variables: String,
}

impl Successor {
    pub async fn of(member: &Member, input: &Input, new: &Node, effects: &mut Effects) -> Result<Successor> {
        let Member { service, node: old, config, .. } = member;
        let (versions, scope) =
            (Versions { old: old.major, new: new.major }, new.patroni.clone().unwrap_or_default().scope);
        let config_dirs = [old, new].map(|node| parent(&node.config_file).to_string_lossy());
        // As Patroni's file has them, as the old node has them, and as the new one does.
        let paths = [
            [&*config.data_dir, &old.data_dir, &new.data_dir],
            [&config.config_dir, &config_dirs[0], &config_dirs[1]],
            [&config.bin_dir, &old.bin_dir, &new.bin_dir],
        ];
        let paths = paths.into_iter().filter(|[given, _, new]| !given.is_empty() && !new.is_empty());
        let links =
            Links::from_iter(paths.clone().filter_map(|[given, old, new]| versions.link(given, old, new)));
        let mut replace = input.replace.clone();
        replace.extend(paths.map(|[given, _, new]| (given.trim_end_matches('/').to_owned(), new.to_owned())));

        let mut file = generate(
            &Live { file: &member.file, dynamic: &member.dynamic, settings: &member.settings },
            new,
            &replace,
        );
        let is_nested = input.members.iter().any(|one| one.needs_nested_keys);
        if is_nested {
            file["namespace"] = json!(member.nested_namespace());
        }
        let destination = Destination {
            new,
            directory: &scope.replacen(&config.scope, "postgresql", 1),
            links: &links,
            versions,
        };
        let backup = Topic::Backups
            .attempt(archive(member, input, &destination), &mut effects.findings)
            .flatten()
            .unwrap_or_default();
        if !backup.command.is_empty() {
            // The stanza can only be created once the new primary runs, which retains its WAL until then.
            let push = replaced(&member.settings["archive_command"], &replace);
            file["postgresql"]["parameters"]["archive_command"] =
                json!(format!("({push}) || ({} stanza-create && {push})", backup.command));
        }
        effects.changes.extend(backup.changes());
        let command = |is_needed: bool, verb: &str, unit: &str| {
            Vec::from_iter([SYSTEMCTL, verb, unit].into_iter().filter(|_| is_needed).map(str::to_owned))
        };
        let has_address = hold_unit().await?.is_some();
        let takeover = TakeoverConfig {
            patronictl: service.patronictl(),
            replace,
            option: backup.options.clone(),
            hold_address: command(has_address, "start", HOLD_UNIT),
            release_address: command(has_address, "stop", HOLD_UNIT),
            move_links: command(!links.is_empty(), "start", LINKS_UNIT),
            nested_python: is_nested.then(|| service.command[0].clone().into()),
            links,
        };
        let yaml = member.to_yaml(&file).await?;
        let generated =
            Config::parse(&yaml, "the generated file").with_context(|| "could not configure Patroni")?;
        Topic::Configuration.attempt(
            member_file(&read(&service.file)?, &service.file, &generated, &takeover),
            &mut effects.findings,
        );
        move_links(&takeover.links, &new.data_dir, effects)?;
        let installer =
            if member.dynamic["pg_cluster"].is_null() { Installer::Other } else { Installer::Pigsty };
        let variables = installer.variables(config, new, &takeover);
        effects.findings.push(Topic::Configuration.note(format!("after \"finish\", for {variables}"), ""));
        Ok(Successor { yaml, takeover: Some(takeover), backup, variables })
    }
}

fn move_links(links: &Links, data_dir: &str, effects: &mut Effects) -> Result<()> {
    let mut unit =
        "[Unit]\nDescription=Has the installer's links lead to the new version\n\n[Service]\nType=oneshot\n"
            .to_owned();
    for (link, target) in links {
        unit += &format!(
            "ExecStart=/bin/ln --symbolic --force --no-target-directory {} {}\n",
            word(target)?,
            word(link)?
        );
        let beside = if std::path::Path::new(data_dir).starts_with(target) {
            ", and moves there what lies beside the old data"
        } else {
            ""
        };
        effects
            .changes
            .push(Kind::Files.change(link, format!("The finish has this link lead to {target}{beside}")));
    }
    if !links.is_empty() {
        effects.unit(LINKS_UNIT, unit, "Runs as root during the finish, and changes the links");
    }
    Ok(())
}

/// Fails unless the new cluster gets an archive of its own, or needs none.
fn archive(member: &Member, input: &Input, destination: &Destination<'_>) -> Result<Option<PgBackRest>> {
    let is_kept = |text: &str| replaced(text, &input.replace) == text;
    let restore = [&member.file, &member.dynamic]
        .into_iter()
        .find_map(|all| all["postgresql"]["recovery_conf"]["restore_command"].as_str());
    if !is_kept(&member.settings["archive_command"]) && restore.is_some_and(is_kept) {
        return Err(refusal(
            "the new cluster's restore_command would read the old archive",
            "Extend prepare_replace, also to the methods that create a replica.",
        ));
    }
    // `check` compares the settings of an archive library.
    let Some(command) = member.archive_command().filter(|command| is_kept(command)) else { return Ok(None) };
    pgbackrest::discover(command, destination)?.map(Some).ok_or_else(|| {
        refusal(
            "the new cluster would write to the WAL archive of the old one",
            "Create another archive, and name the part of archive_command that changes: -e '{\"prepare_replace\": {\"/wal/shop\": \"/wal/shop-new\"}}'.",
        )
    })
}

/// Whose names the variables have.
#[derive(Debug, Clone, Copy)]
enum Installer {
    /// It notes the cluster's name in the dynamic configuration.
    Pigsty,
    /// autobase's names explain themselves.
    Other,
}

impl Installer {
    /// The version, and each path that the finish changes.
    fn variables(self, old: &Config, new: &Node, takeover: &TakeoverConfig) -> String {
        let [version, data, config, bin, repository] = match self {
            Installer::Pigsty => ["pg_version", "pg_data", "", "pg_bin_dir", "pgbackrest_repo"],
            Installer::Other => [
                "postgresql_version",
                "postgresql_data_dir",
                "postgresql_conf_dir",
                "postgresql_bin_dir",
                "pgbackrest_conf",
            ],
        };
        let config_dir = Some(parent(&new.config_file).to_string_lossy()).filter(|path| !path.is_empty());
        let config_dir = config_dir.as_deref().unwrap_or(&new.data_dir);
        let paths = [
            (data, &old.data_dir, &*new.data_dir),
            (config, &old.config_dir, config_dir),
            (bin, &old.bin_dir, &new.bin_dir),
        ];
        let paths =
            paths.into_iter().map(|(name, before, after)| (name, before, through(&takeover.links, after)));
        let paths =
            paths.filter(|(name, before, after)| !name.is_empty() && before.trim_end_matches('/') != after);
        let mut all = vec![format!("{version}: {}", new.major)];
        all.extend(paths.map(|(name, _, after)| format!("{name}: {after}")));
        // Both installers derive pg1-path from the data directory.
        let options = takeover.option.iter().filter(|option| !option.name.starts_with("pg"));
        let options = BTreeMap::from_iter(options.map(|option| (&option.name, &option.value)));
        all.extend(options.iter().map(|(name, value)| format!("{name} in {repository}: {value}")));
        format!("configuration management: before its next run, set {}", all.join(", "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_paths_that_no_link_keeps_are_printed() {
        let old = Config {
            data_dir: "/pg/data".into(),
            config_dir: "/pg/data".into(),
            bin_dir: "/usr/pgsql/bin".into(),
            ..Config::default()
        };
        let new =
            Node { major: 18, data_dir: "/d/a-18/data".into(), bin_dir: "/18/bin".into(), ..Node::default() };
        let links = [("/pg", "/d/a-18"), ("/usr/pgsql", "/18")]
            .map(|(link, target)| (link.to_owned(), target.to_owned()))
            .into();
        assert!(
            Installer::Pigsty
                .variables(&old, &new, &TakeoverConfig { links, ..TakeoverConfig::default() })
                .ends_with("set pg_version: 18")
        );
        assert!(Installer::Other.variables(&old, &new, &TakeoverConfig::default()).ends_with(
            "set postgresql_version: 18, postgresql_data_dir: /d/a-18/data, postgresql_conf_dir: /d/a-18/data, postgresql_bin_dir: /18/bin"
        ));
    }
}
