//! Servers that imitate a managed service; see `tests/src/managed/`. pgleap gets only a connection string for [`LOGIN`].
//! The provider's superuser prepares the application's databases and judges the result.

use anyhow::{Context, Result};

use super::postgres::{APP, PASSWORD, ROLE_PASSWORD, literal};
use super::{Base, Fleet, Server};

/// The provider's superuser.
pub const PROVIDER: &str = "rdsadmin";
/// The role with which pgleap connects.
pub const LOGIN: &str = "pgleap";
/// The superuser of an own cluster that replaces a managed one, whose master user has the usual name.
pub const OWN_SUPERUSER: &str = "dba";
/// Below the fleet's directory: the passwords that the operator supplies.
pub const ROLE_PASSWORDS: &str = "home/roles";

/// Creates and starts an empty instance, and its read replicas.
pub async fn create(
    base: &Base,
    nodes: &[Server],
    version: &str,
    settings: &[(String, String)],
) -> Result<()> {
    let libraries = base.binaries.setting("PGLEAP_PROVIDER").context("run `make setup-managed` first")?;
    let (primary, replicas) = nodes.split_first().context("no nodes")?;
    let library = format!("{libraries}/{version}.so");
    let arguments = [
        "-c".to_owned(),
        include_str!("../managed/instance.sh").to_owned(),
        "instance.sh".to_owned(),
        primary.bin_dir.display().to_string(),
        library.clone(),
        primary.data_dir.display().to_string(),
        primary.address.clone(),
        primary.port.to_string(),
        base.join("provider").display().to_string(),
    ];
    // Other scenarios search the arguments of all processes for the password.
    let (password, mut command) = (ROLE_PASSWORD.replace('\'', "''"), base.command("/bin/bash"));
    command.args(arguments).envs([("MASTER_PASSWORD", &password), ("LOGIN_PASSWORD", &password)]);
    let output = tokio::process::Command::from(command).kill_on_drop(true).output().await?;
    anyhow::ensure!(
        output.status.success(),
        "instance.sh failed: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    let mut settings = settings.to_vec();
    for (_, value) in settings.iter_mut().filter(|(name, _)| name == "shared_preload_libraries") {
        *value = format!("{library},{value}");
    }
    start(base, primary, &settings).await?;
    for replica in replicas {
        add_replica(base, primary, replica).await?;
    }
    Ok(())
}

/// Clones and starts a standby, as the provider does it.
pub async fn add_replica(base: &Base, primary: &Server, replica: &Server) -> Result<()> {
    let upstream = format!("host={} port={} user={PROVIDER}", primary.socket_dir.display(), primary.port);
    let slot = format!("--slot=rds_{}", replica.name);
    let arguments =
        ["-d", &upstream, "-D", &replica.data_dir.to_string_lossy(), "-CRN", "--checkpoint=fast", &slot];
    base.run(replica.bin_dir.join("pg_basebackup"), &arguments).await?;
    start(base, replica, &[]).await
}

async fn start(base: &Base, node: &Server, settings: &[(String, String)]) -> Result<()> {
    let file = node.data_dir.join("postgresql.conf");
    let mut text = std::fs::read_to_string(&file)?;
    text += &format!("port = {}\nunix_socket_directories = '{}'\n", node.port, node.socket_dir.display());
    text.extend(settings.iter().map(|(name, value)| format!("{name} = '{value}'\n")));
    base.user.write(&file, &text, 0o600)?;
    node.start(base).await
}

/// Creates the application's role, and does what `check` would ask of the operator.
pub(super) async fn add_application(base: &Base, primary: &Server, escaped_password: &str) -> Result<()> {
    let password =
        if ROLE_PASSWORD == PASSWORD { escaped_password } else { &ROLE_PASSWORD.replace(':', "\\:") };
    let lines = format!(
        "{APP}:{password}\n{LOGIN}:{password}\n{OWN_SUPERUSER}:{password}\npostgres:{escaped_password}\nreader:reads\n"
    );
    base.user.write(&base.join(ROLE_PASSWORDS), &lines, 0o600)?;
    let password = literal(ROLE_PASSWORD);
    let sql =
        format!("SET ROLE postgres; CREATE ROLE {APP} LOGIN PASSWORD {password}; GRANT {APP} TO {LOGIN}");
    primary.execute("postgres", &sql).await
}

impl Server {
    /// Whether it imitates a managed service.
    pub fn is_managed(&self) -> bool {
        self.superuser == PROVIDER
    }

    /// How pgleap connects to a managed server.
    pub fn connection(&self, base: &Base) -> String {
        format!(
            "postgresql://{LOGIN}@{}:{}?sslrootcert={}&passfile={}",
            self.address,
            self.port,
            base.join("provider/ca.crt").display(),
            base.join("home/pgpass").display()
        )
    }
}

impl Fleet {
    /// Turns the managed servers of the fleet file into remote nodes.
    pub(super) fn describe_managed(&mut self) {
        let entries = self.file.old.iter_mut().chain(&mut self.file.new);
        for (entry, server) in entries.zip(self.old.nodes.iter().chain(&self.new)) {
            entry.connection = server.is_managed().then(|| server.connection(&self.base));
        }
        self.file.role_passwords =
            self.old.options.is_managed.then(|| self.base.join(ROLE_PASSWORDS).display().to_string());
        if self.new_leader().superuser == OWN_SUPERUSER {
            self.file.new_settings.push(("superuser".into(), format!("{OWN_SUPERUSER:?}")));
        }
    }
}
