"""What the provider offers: versions, instance classes and parameters."""

import re

from .protocol import Members, Refusal
from .servers import Major, run

ENGINES = ("postgres", "aurora-postgresql")
CLASSES = ("db.r6g.large", "db.r6g.xlarge")
# The minor versions are invented. A source has the second one, from which the last major has only two valid targets.
MINORS = (2, 9, 10, 11)
CRON = {"database_name": "STRING", "launch_active_jobs": "BOOLEAN", "use_background_workers": "BOOLEAN"}
FIXED = {"fsync", "listen_addresses", "log_line_prefix", "port", "ssl", "unix_socket_directories", "wal_level"}


def major_of(version: str) -> int:
    return int(version.partition(".")[0])


def family(engine: str, version: str) -> str:
    return f"{engine}{major_of(version)}"


class Catalog:
    def __init__(self, majors: dict[int, Major], region: str) -> None:
        self.region = region
        self.versions = [f"{major}.{minor}" for major in sorted(majors) for minor in MINORS]
        self.families = {f"{engine}{major}" for engine in ENGINES for major in majors}
        self.settings = {number: _settings(major) for number, major in majors.items()}

    def targets(self, version: str) -> list[str]:
        later = self.versions[self.versions.index(version) + 1 :]
        return [one for one in later if major_of(one) == major_of(version) or one.endswith((".9", ".10"))]

    def _matching(self, request: Members) -> list[tuple[str, str]]:
        return [
            (engine, version)
            for engine in ENGINES
            for version in self.versions
            if request.get("Engine", engine) == engine
            and request.get("EngineVersion", version) in (version, str(major_of(version)))
            and request.get("DBParameterGroupFamily") in (None, family(engine, version))
        ]

    def engine_versions(self, request: Members) -> list[Members]:
        return [
            {
                "Engine": engine,
                "EngineVersion": version,
                "MajorEngineVersion": str(major_of(version)),
                "DBParameterGroupFamily": family(engine, version),
                "Status": "available",
                "ValidUpgradeTarget": [
                    {
                        "Engine": engine,
                        "EngineVersion": one,
                        "IsMajorVersionUpgrade": major_of(one) != major_of(version),
                    }
                    for one in self.targets(version)
                ],
            }
            for engine, version in self._matching(request)
        ]

    def orderable(self, request: Members) -> list[Members]:
        return [
            {
                "Engine": engine,
                "EngineVersion": version,
                "DBInstanceClass": name,
                "StorageType": storage,
                "MultiAZCapable": engine == "postgres",
                "ReadReplicaCapable": engine == "postgres",
                "Vpc": True,
                "AvailabilityZones": [{"Name": self.region + zone} for zone in "abc"],
            }
            for engine, version in self._matching(request)
            for name in CLASSES
            if request.get("DBInstanceClass", name) == name
            for storage in (("gp2", "gp3", "io1") if engine == "postgres" else ("aurora", "aurora-iopt1"))
        ]

    def defaults(self, name: str, is_cluster: bool) -> dict[str, Members]:
        """The parameters of a family."""
        if name not in self.families:
            raise Refusal(
                "InvalidParameterValue", f"ParameterGroupFamily {name} is not a valid parameter group family."
            )
        settings = self.settings[int(re.sub(r"\D", "", name))]
        # Not every family has it.
        if not name.startswith("aurora"):
            settings = {key: value for key, value in settings.items() if key != "cron.launch_active_jobs"}
        is_aurora_instance = name.startswith("aurora") and not is_cluster
        return {key: value for key, value in settings.items() if not (is_aurora_instance and key.startswith("rds."))}


def _settings(major: Major) -> dict[str, Members]:
    rows = [line.split("\t") for line in run(major.postgres, "--describe-config").splitlines()]
    rows.append(["rds.logical_replication", "postmaster", "", "BOOLEAN", "0"])
    rows += [[f"cron.{name}", "postmaster", "", kind, ""] for name, kind in CRON.items()]
    return {
        name.lower(): {
            "ParameterName": name.lower(),
            "ParameterValue": value if name.startswith("rds.") else None,
            "Source": "engine-default",
            "ApplyType": "static" if context == "postmaster" else "dynamic",
            "ApplyMethod": "pending-reboot",
            "DataType": {"REAL": "float", "ENUM": "string"}.get(kind, kind.lower()),
            "IsModifiable": name not in FIXED,
        }
        for name, context, _, kind, value, *_ in rows
    }
