"""The PostgreSQL servers behind the instances. The first ones come from instance.sh."""

import os
import re
import shutil
import signal
import subprocess
import time
from dataclasses import dataclass
from pathlib import Path

Settings = dict[str, str]

# The setting stands for what the provider's storage knows.
POSITION = "RETURNS pg_lsn LANGUAGE sql AS $$SELECT coalesce(current_setting('rds.seed_lsn', true), '0/0')::pg_lsn$$"
ORIGIN_FUNCTIONS = "pg_replication_origin_advance, pg_replication_origin_progress, pg_show_replication_origin_status"
OBSTACLES = {
    "one or more databases have logical replication slots": "pg_replication_slots WHERE slot_type = 'logical'",
    "there are uncommitted prepared transactions": "pg_prepared_xacts",
    "one or more databases have event triggers": "pg_event_trigger",
}


def run(*command: object, directory: Path | None = None, check: bool = True) -> str:
    ran = subprocess.run([str(word) for word in command], cwd=directory, capture_output=True, text=True, check=False)
    if check and ran.returncode != 0:
        raise RuntimeError(f"{command[0]} failed: {ran.stderr}{ran.stdout}")
    return ran.stdout.strip()


def install(bin_dir: Path, root: Path, has_rds_tools: bool) -> Path:
    """Returns a copy of the program postgres that can have one more extension. It finds its files by its own path."""
    lib, share = (Path(run(bin_dir / "pg_config", option)) for option in ("--pkglibdir", "--sharedir"))
    moved = {path: root / path.relative_to("/") for path in (bin_dir, lib, share)}
    moved[bin_dir].mkdir(parents=True)
    moved[lib].symlink_to(lib)
    shutil.copytree(share, moved[share], copy_function=os.symlink, ignore_dangling_symlinks=True)
    if has_rds_tools:
        extensions = moved[share] / "extension"
        (extensions / "rds_tools.control").write_text("default_version = '1.0'\nschema = rds_tools\n")
        script = f"CREATE FUNCTION logical_seed_lsn() {POSITION}; GRANT USAGE ON SCHEMA rds_tools TO rds_superuser;"
        (extensions / "rds_tools--1.0.sql").write_text(script)
    return Path(shutil.copy(bin_dir / "postgres", moved[bin_dir]))


@dataclass(frozen=True)
class Major:
    number: int
    bin_dir: Path
    postgres: Path
    library: Path


@dataclass
class Server:
    name: str
    data_dir: Path
    socket_dir: Path
    port: int
    log: Path
    major: Major
    seed_lsn: str = "0/0"

    def sql(self, statement: str, database: str = "postgres") -> str:
        quoted = re.sub(r"(['\\])", r"\\\1", database)
        target = f"dbname='{quoted}' options=-csession_replication_role=replica"
        return run(self.major.bin_dir / "psql", "-XAtq", *self._login(), "-d", target, "-c", statement)

    def _login(self) -> list[object]:
        return ["-h", self.socket_dir, "-p", self.port, "-U", "rdsadmin"]

    def _databases(self) -> list[str]:
        return self.sql("SELECT datname FROM pg_database WHERE datallowconn").splitlines()

    def _configure(self, parameters: Settings) -> None:
        libraries = [str(self.major.library), parameters.get("shared_preload_libraries", "")]
        settings = (
            {"shared_buffers": "32MB", "timezone": "UTC", "log_timezone": "UTC"}
            | parameters
            | {
                "listen_addresses": "127.0.0.1",
                "port": str(self.port),
                "unix_socket_directories": str(self.socket_dir),
                "ssl": "on",
                "shared_preload_libraries": ",".join(filter(None, libraries)),
                "wal_level": "logical" if parameters.get("rds.logical_replication") in ("1", "on") else "replica",
                "fsync": "off",
                "log_line_prefix": "%m [%p] %q%a@%d ",
                "rds.seed_lsn": self.seed_lsn,
            }
        )
        lines = ("{} = '{}'\n".format(name, value.replace("'", "''")) for name, value in settings.items())
        (self.data_dir / "postgresql.conf").write_text("".join(lines))

    def start(self, parameters: Settings) -> None:
        self._configure(parameters)
        run(
            self.major.bin_dir / "pg_ctl", "start", "-s", "-p", self.major.postgres, "-D", self.data_dir, "-l", self.log
        )

    def stop(self) -> None:
        if (self.data_dir / "postmaster.pid").exists():
            run(self.major.bin_dir / "pg_ctl", "stop", "-s", "-m", "fast", "-D", self.data_dir)

    def remove(self) -> None:
        self.stop()
        shutil.rmtree(self.data_dir, ignore_errors=True)

    def add_aurora_function(self) -> None:
        for database in self._databases():
            self.sql(f"CREATE FUNCTION pg_catalog.aurora_volume_logical_start_lsn() {POSITION}", database)

    def copy(self, volume: Path, keeps_slots: bool) -> None:
        """Copies the data directory as a crash would leave it."""
        postmaster = int((self.data_dir / "postmaster.pid").read_text().split()[0])
        paused = [postmaster]
        try:
            _pause(postmaster)
            paused += [
                pid for pid in map(int, filter(str.isdigit, os.listdir("/proc"))) if _stat(pid)[1] == str(postmaster)
            ]
            for child in paused[1:]:
                _pause(child)
            run("cp", "-a", self.data_dir, volume)
        finally:
            for pid in reversed(paused):
                os.kill(pid, signal.SIGCONT)
        (volume / "postmaster.pid").unlink()
        for slot in (volume / "pg_replslot").iterdir():
            if slot.name.startswith("rds_") or not keeps_slots:
                shutil.rmtree(slot)

    def restore(self, volume: Path, parameters: Settings, has_wrong_lsn: bool) -> None:
        run("cp", "-a", volume, self.data_dir)
        logged = self.log.stat().st_size if self.log.exists() else 0
        self.start(parameters)
        log = self.log.read_bytes()[logged:].decode(errors="replace")
        # The WAL can also end within a record, or in a recycled segment.
        end = re.search(r"invalid record length at (\w+/\w+)", log)
        self.seed_lsn = end[1] if end else self.sql("SELECT pg_last_wal_replay_lsn()")
        if has_wrong_lsn:
            # The value of "redo done at" if the last record is a commit, so that one transaction would be applied twice.
            start = re.findall(r"redo starts at (\w+/\w+)", log)[0]
            options = ["-r", "Transaction", "-s", start, "-e", self.seed_lsn, "-p", volume]
            records = run(self.major.bin_dir / "pg_waldump", *options, check=False)
            self.seed_lsn = re.findall(r"lsn: (\w+/\w+), prev \S+ desc: COMMIT", records)[-1]
        self._configure(parameters)
        self.sql("SELECT pg_reload_conf()")
        # The provider's monitoring commits transactions, whose IDs the source gives to others.
        for _ in range(3):
            self.sql("SELECT txid_current()", "rdsadmin")

    def follow(self, primary: "Server", parameters: Settings) -> None:
        self.major = primary.major
        options = ["-CRN", "--checkpoint=fast", f"--slot=rds_{self.name}", "-D", self.data_dir]
        run(self.major.bin_dir / "pg_basebackup", *primary._login(), *options)
        self.start(parameters)

    def obstacles(self) -> list[str]:
        databases = self._databases()
        return [
            text
            for text, rows in OBSTACLES.items()
            if any(self.sql(f"SELECT 1 FROM {rows}", name) for name in databases)
        ]

    def upgrade(self, major: Major, parameters: Settings) -> None:
        has_checksums = self.sql("SHOW data_checksums") == "on"
        self.stop()
        old = self.data_dir.rename(self.data_dir.with_name("before-upgrade"))
        checksums = ["--data-checksums"] if has_checksums else ["--no-data-checksums"] * (major.number >= 18)
        options = ["--no-sync", "--encoding=UTF8", "--locale=C.UTF-8", "--username=rdsadmin", *checksums]
        run(major.bin_dir / "initdb", *options, self.data_dir)
        directories = ["-b", self.major.bin_dir, "-B", major.bin_dir, "-d", old, "-D", self.data_dir, "-s", old.parent]
        options = ["--link", "--no-sync", "--username=rdsadmin", "--new-options=-cfsync=off"]
        # RDS keeps no statistics of an older major.
        options += ["--no-statistics"] * (major.number >= 18)
        run(major.bin_dir / "pg_upgrade", *directories, *options, directory=old.parent)
        for name in ("pg_hba.conf", "server.crt", "server.key"):
            shutil.copy(old / name, self.data_dir)
        shutil.rmtree(old)
        self.major, self.seed_lsn = major, "0/0"
        self.start(parameters)
        # pg_upgrade has kept the other privileges of instance.sh.
        if major.number >= 15:
            self.sql("GRANT pg_checkpoint TO rds_superuser")
            self.sql("GRANT SET ON PARAMETER session_replication_role TO rds_superuser")
        if major.number >= 16:
            self.sql("GRANT pg_create_subscription TO rds_superuser WITH ADMIN OPTION")
        self.sql("ALTER DATABASE template0 ALLOW_CONNECTIONS true")
        self.sql(f"GRANT EXECUTE ON FUNCTION {ORIGIN_FUNCTIONS} TO rds_superuser", "template0")
        self.sql("ALTER DATABASE template0 ALLOW_CONNECTIONS false")


def _stat(pid: int) -> list[str]:
    """The state of a process, and its parent."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[:2]
    except OSError:
        return ["X", ""]


def _pause(pid: int) -> None:
    os.kill(pid, signal.SIGSTOP)
    while _stat(pid)[0] not in "TZX":
        time.sleep(0.001)
