//! Real PostgreSQL servers for the agent's tests, created in a temporary directory and removed afterwards.
#![allow(dead_code, reason = "each test program uses a part of it")]
#![allow(clippy::unwrap_used, clippy::panic, reason = "helpers of tests may fail them")]

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use pgleap_proto::node::{Node, Remote};

use crate::support::{as_ordinary_user, free_port};

/// The binary directory of a major version: `PGLEAP_PGnn_BIN`, else what the setup wrote into target/pg.env, else
/// Debian's directory. Without it the test fails, since a silently skipped test proves nothing.
pub fn binaries(major: u32) -> PathBuf {
    let name = format!("PGLEAP_PG{major}_BIN");
    let dir =
        PathBuf::from(setup_variable(&name).unwrap_or_else(|| format!("/usr/lib/postgresql/{major}/bin")));
    assert!(
        dir.join("postgres").exists(),
        "no PostgreSQL {major} in {}: run `make setup`, or set {name}",
        dir.display()
    );
    dir
}

/// Value of a variable from the environment, or else from the file that the set-up wrote.
pub fn setup_variable(name: &str) -> Option<String> {
    let written = || {
        let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/pg.env");
        let text = std::fs::read_to_string(file).ok()?;
        let line = text.lines().find_map(|line| {
            line.trim_start_matches("export ").strip_prefix(&format!("{name}=")).map(str::to_owned)
        })?;
        Some(line.trim_matches(['\'', '"']).to_owned())
    };
    std::env::var(name).ok().or_else(written)
}

/// A running server.
pub struct Cluster {
    pub node: Node,
    dir: tempfile::TempDir,
}

impl Cluster {
    /// Creates and starts a server with these lines of configuration.
    pub fn start(name: &str, major: u32, bin: &Path, configuration: &str) -> Cluster {
        let (cluster, template) = Cluster::allocate(name, major, bin);
        cluster.copy_or_create(&template, || cluster.initdb());
        cluster.start_with(configuration);
        cluster
    }

    /// As [`Cluster::start`], with the contents that `prepare` creates. Servers of one `kind` get a copy of them.
    pub fn prepared(
        name: &str,
        major: u32,
        configuration: &str,
        kind: &str,
        prepare: impl FnOnce(&Cluster),
    ) -> Cluster {
        let (cluster, template) = Cluster::allocate(name, major, &binaries(major));
        cluster.copy_or_create(&format!("{template}-{kind}"), || {
            cluster.copy_or_create(&template, || cluster.initdb());
            cluster.start_with(configuration);
            prepare(&cluster);
            cluster.run("pg_ctl", &["-D", &cluster.node.data_dir, "-m", "fast", "-w", "-s", "stop"]);
            std::fs::remove_file(Path::new(&cluster.node.data_dir).join("server.log")).unwrap();
        });
        cluster.start_with(configuration);
        cluster
    }

    /// Starts a simulated managed server. `node` and [`Cluster::sql`] use the provider's superuser, so pgleap must get
    /// only [`Cluster::remote`].
    pub fn managed(name: &str, major: u32, configuration: &str) -> Cluster {
        let (mut cluster, _) = Cluster::allocate(name, major, &binaries(major));
        cluster.node.superuser = "rdsadmin".into();
        let libraries =
            setup_variable("PGLEAP_PROVIDER").unwrap_or_else(|| panic!("run `make setup-managed`"));
        let Node { bin_dir, data_dir, port, socket_dir, .. } = &cluster.node;
        let mut create = as_ordinary_user("bash");
        create.current_dir(socket_dir).args([
            "-c",
            include_str!("../../../tests/src/managed/instance.sh"),
            "-",
        ]);
        create.arg(bin_dir).arg(format!("{libraries}/{major}.so")).arg(data_dir).arg("127.0.0.1");
        succeeded("instance.sh", create.arg(port.to_string()).arg(socket_dir).output().unwrap());
        let passfile = cluster.dir.path().join("pgpass");
        std::fs::write(&passfile, "*:*:*:pgleap:login-secret\n").unwrap();
        std::fs::set_permissions(passfile, std::fs::Permissions::from_mode(0o600)).unwrap();
        cluster.start_with(configuration);
        cluster
    }

    /// A [managed](Cluster::managed) server as pgleap sees it.
    pub fn remote(&self) -> Node {
        let [passfile, sslrootcert] = ["pgpass", "ca.crt"].map(|file| dir_text(self.dir.path(), file));
        Node {
            host: "here".into(),
            address: "127.0.0.1".into(),
            superuser: "pgleap".into(),
            socket_dir: String::new(),
            data_dir: String::new(),
            remote: Some(Box::new(Remote { passfile, sslrootcert, ..Remote::default() })),
            ..self.node.clone()
        }
    }

    /// Also returns the name of the server's template. Each server of a test has another one, and so its own system
    /// identifier.
    fn allocate(name: &str, major: u32, bin: &Path) -> (Cluster, String) {
        static SERVERS: AtomicU32 = AtomicU32::new(0);
        let dir = tempfile::Builder::new().prefix("pgl").tempdir_in("/var/tmp").unwrap();
        std::fs::set_permissions(dir.path(), std::fs::Permissions::from_mode(0o777)).unwrap();
        let data = dir.path().join("d");
        let port = free_port();
        let node = Node {
            name: name.to_owned(),
            host: "localhost".into(),
            address: "localhost".into(),
            port: u32::from(port),
            socket_dir: dir.path().to_str().unwrap().to_owned(),
            data_dir: data.to_str().unwrap().to_owned(),
            bin_dir: bin.to_str().unwrap().to_owned(),
            major,
            superuser: "postgres".into(),
            ..Default::default()
        };
        let template =
            format!("{}{}", SERVERS.fetch_add(1, Ordering::Relaxed), node.bin_dir.replace('/', "-"));
        (Cluster { node, dir }, template)
    }

    fn start_with(&self, configuration: &str) {
        let Node { port, socket_dir, data_dir, .. } = &self.node;
        let own = format!(
            "port = {port}\nlisten_addresses = 'localhost'\nunix_socket_directories = '{socket_dir}'\nfsync = off\n{configuration}\n"
        );
        let file = Path::new(data_dir).join("postgresql.conf");
        let old = std::fs::read_to_string(&file).unwrap();
        std::fs::write(&file, old + &own).unwrap();
        let log = dir_text(Path::new(data_dir), "server.log");
        self.run("pg_ctl", &["-D", data_dir, "-l", &log, "-w", "-s", "start"]);
    }

    fn initdb(&self) {
        let options = ["-U", "postgres", "-A", "trust", "-E", "UTF8", "--locale", "C.UTF-8", "-N"];
        self.run("initdb", &[&["-D", &self.node.data_dir], &options[..]].concat());
    }

    /// Copying a data directory takes a tenth of the time of `initdb`, so a run keeps templates in `PGLEAP_TEMPLATES`.
    fn copy_or_create(&self, name: &str, create: impl FnOnce()) {
        let data = Path::new(&self.node.data_dir);
        let template = std::env::var_os("PGLEAP_TEMPLATES").map(|directory| Path::new(&directory).join(name));
        let copy = |from: &Path, to: &Path| {
            succeeded("cp", as_ordinary_user("cp").arg("-a").args([from, to]).output().unwrap())
        };
        if let Some(template) = template.as_ref().filter(|template| template.exists()) {
            copy(template, data);
            return;
        }
        create();
        if let Some(template) = template {
            let partial = PathBuf::from(format!("{}.{}", template.display(), std::process::id()));
            copy(data, &partial);
            // Another test may have been faster.
            if let Err(error) = std::fs::rename(partial, &template) {
                assert!(template.exists(), "{error}");
            }
        }
    }

    /// Creates and starts a physical standby of this server, which streams from its socket.
    pub fn replica(&self, name: &str) -> Cluster {
        let dir = tempfile::Builder::new().prefix("pgl").tempdir_in("/var/tmp").unwrap();
        std::fs::set_permissions(dir.path(), std::fs::Permissions::from_mode(0o777)).unwrap();
        let data = dir.path().join("d");
        let port = free_port();
        let node = Node {
            name: name.to_owned(),
            port: u32::from(port),
            socket_dir: dir.path().to_str().unwrap().to_owned(),
            data_dir: data.to_str().unwrap().to_owned(),
            ..self.node.clone()
        };
        let replica = Cluster { node, dir };
        self.run("pg_basebackup", &["-D", &replica.node.data_dir, "-R", "-c", "fast", "-X", "stream"]);
        let own = format!("port = {port}\nunix_socket_directories = '{}'\n", replica.node.socket_dir);
        let file = data.join("postgresql.conf");
        let old = std::fs::read_to_string(&file).unwrap();
        std::fs::write(&file, old + &own).unwrap();
        let log = dir_text(&data, "server.log");
        replica.run("pg_ctl", &["-D", &replica.node.data_dir, "-l", &log, "-w", "-s", "start"]);
        replica
    }

    /// Restarts the server as a standby without an upstream, as it may be after a failover of its cluster.
    #[allow(dead_code, reason = "not every test program has failovers")]
    pub fn become_standby(&self) {
        self.run("pg_ctl", &["-D", &self.node.data_dir, "-m", "fast", "-w", "-s", "stop"]);
        let data = Path::new(&self.node.data_dir);
        std::fs::write(data.join("standby.signal"), "").unwrap();
        let log = dir_text(data, "server.log");
        self.run("pg_ctl", &["-D", &self.node.data_dir, "-l", &log, "-w", "-s", "start"]);
    }

    /// Restarts the server with this shutdown mode.
    pub fn restart(&self, mode: &str) {
        let log = dir_text(Path::new(&self.node.data_dir), "server.log");
        self.run("pg_ctl", &["-D", &self.node.data_dir, "-l", &log, "-m", mode, "-w", "-s", "restart"]);
    }

    /// The server's log.
    pub fn log(&self) -> String {
        std::fs::read_to_string(Path::new(&self.node.data_dir).join("server.log")).unwrap()
    }

    /// A program of this server's, as the user it runs as.
    pub fn command(&self, program: &str) -> Command {
        let path = Path::new(&self.node.bin_dir).join(program);
        let mut command = as_ordinary_user(path);
        command
            .current_dir("/var/tmp")
            .env("PGHOST", &self.node.socket_dir)
            .env("PGPORT", self.node.port.to_string());
        command
            .env("PGUSER", if self.node.superuser == "rdsadmin" { "rdsadmin" } else { "postgres" })
            .env("LC_ALL", "C")
            .env("PGOPTIONS", "");
        command
    }

    /// Runs a program to its end; anything but success fails the test.
    pub fn run(&self, program: &str, args: &[&str]) -> String {
        succeeded(program, self.command(program).args(args).output().unwrap())
    }

    /// Runs statements; returns what they print, unaligned.
    pub fn sql(&self, database: &str, statements: &str) -> String {
        // The new version's psql may be missing; the old one works with both.
        self.run("psql", &["-X", "-q", "-A", "-t", "-v", "ON_ERROR_STOP=1", "-d", database, "-c", statements])
    }

    /// Waits until a query prints `t`.
    pub fn until(&self, database: &str, query: &str) {
        let deadline = Instant::now() + Duration::from_secs(60);
        while self.sql(database, query).trim() != "t" {
            assert!(
                Instant::now() < deadline,
                "after a minute, still not true on {}: {query}\n{:#?}",
                self.node.name,
                Vec::from_iter(self.log().lines().rev().take(12))
            );
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let _ = self
            .command("pg_ctl")
            .args(["-D", &self.node.data_dir, "-m", "immediate", "-s", "stop"])
            .output();
    }
}

fn dir_text(dir: &Path, file: &str) -> String {
    dir.join(file).to_str().unwrap().to_owned()
}

/// Fails the test unless the program succeeded; returns its standard output.
pub fn succeeded(program: &str, output: Output) -> String {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    assert!(
        output.status.success(),
        "{program}: {}\n{}{}",
        output.status,
        text(&output.stdout),
        text(&output.stderr)
    );
    text(&output.stdout)
}
