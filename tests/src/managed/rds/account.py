"""What an AWS account has beyond moto's resources: servers, states that last, and work in the background."""

import contextlib
import datetime
import threading
import time
import traceback
import uuid
from collections import defaultdict
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

from .catalog import Catalog, family, major_of
from .protocol import Members, Refusal
from .servers import Major, Server, Settings, install
from .store import Store

STATE_SECONDS = 1.5


@dataclass
class Resource:
    """An instance, an Aurora cluster or a snapshot."""

    state: str = "available"
    # A modification has begun, although the state may not show it yet.
    is_busy: bool = False
    pending: Members = field(default_factory=dict)
    # moto gives all instances the same one.
    resource_id: str = field(default_factory=lambda: f"db-{uuid.uuid4().hex[:26].upper()}")
    # The parameter groups with which an instance was started, and their values.
    applied: list[tuple[str, Settings]] = field(default_factory=list)
    logs: dict[str, str] = field(default_factory=dict)

    def require_available(self, code: str) -> None:
        if self.is_busy or self.state not in ("available", "failed"):
            raise Refusal(code, f"The resource is {self.state}, or has another operation in progress.")


class Account:
    def __init__(self, config: Members) -> None:
        self.config = config
        self.directory = Path(config["directory"])
        self.store = Store(config["region"])
        self.majors = {
            int(number): self._install(int(number), Path(bin_dir)) for number, bin_dir in config["bin_dirs"].items()
        }
        self.catalog = Catalog(self.majors, config["region"])
        self.instances: dict[str, Resource] = defaultdict(Resource)
        self.clusters: dict[str, Resource] = defaultdict(Resource)
        self.snapshots: dict[str, Resource] = defaultdict(Resource)
        self.servers: dict[str, Server] = {}
        self.events: list[Members] = []
        self.violations: list[str] = []
        # Requests and background work hold it, except while that work waits.
        self.lock = threading.Condition(threading.Lock())
        self.holds: list[str] = []
        self.held: list[str] = []
        self.precheck_failure = ""

    def _install(self, number: int, bin_dir: Path) -> Major:
        has_rds_tools = self.config["service"] == "rds" and self.config["lsn"] != "absent"
        postgres = install(bin_dir, self.directory / str(number), has_rds_tools)
        return Major(number, bin_dir, postgres, Path(self.config["libraries"], f"{number}.so"))

    def add_server(self, name: str, version: str) -> Server:
        node = self.config["nodes"][name]
        paths: Members = {key: Path(node[key]) for key in ("data_dir", "socket_dir", "log")}
        self.servers[name] = Server(name=node["name"], port=node["port"], major=self.majors[major_of(version)], **paths)
        return self.servers[name]

    def begin(self, resources: list[Resource], state: str, work: Callable[[], None]) -> None:
        """Does the work in the background. The resources are in `state` at once, and available afterwards."""

        def run() -> None:
            with self.lock:
                outcome = "available"
                try:
                    self.enter(resources, state)
                    work()
                except Exception:  # noqa: BLE001 (the test fails on it)
                    self.violations.append(traceback.format_exc())
                    outcome = "failed"
                for resource in resources:
                    resource.state, resource.is_busy, resource.pending = outcome, False, {}

        for resource in resources:
            resource.state, resource.is_busy = state, True
        threading.Thread(target=run, daemon=True).start()

    def enter(self, resources: list[Resource], state: str) -> None:
        """Stays in a state for a while, and for as long as a test holds it."""
        for resource in resources:
            resource.state = state
        with self.unlocked():
            time.sleep(STATE_SECONDS)
        self.held.append(state)
        self.lock.wait_for(lambda: state not in self.holds)
        self.held.remove(state)

    @contextlib.contextmanager
    def unlocked(self) -> Iterator[None]:
        self.lock.release()
        try:
            yield
        finally:
            self.lock.acquire()

    def add_event(self, kind: str, name: str, message: str) -> None:
        date = datetime.datetime.now(datetime.UTC)
        self.events.append({"SourceType": kind, "SourceIdentifier": name, "Message": message, "Date": date})

    def groups(self, is_cluster: bool) -> Members:
        backend = self.store.backend
        groups: Members = backend.db_cluster_parameter_groups if is_cluster else backend.db_parameter_groups
        return groups

    def group(self, name: str, is_cluster: bool) -> tuple[str, Settings]:
        """The family of a parameter group, and the values that were set."""
        if not (group := self.groups(is_cluster).get(name)):
            raise Refusal("DBParameterGroupNotFound", f"DBParameterGroup not found: {name}")
        values = {name: parameter["ParameterValue"] for name, parameter in group.parameters.items()}
        return group.db_parameter_group_family if is_cluster else group.family, values

    def group_for(self, name: str | None, engine: str, version: str, is_cluster: bool = False) -> str:
        """The named group if it suits the version, or the default one."""
        needed = family(engine, version)
        if name and (found := self.group(name, is_cluster)[0]) != needed:
            problem = (
                f"The parameter group {name} with DBParameterGroupFamily {found} can't be used. Use one of {needed}."
            )
            raise Refusal("InvalidParameterCombination", problem)
        return name or f"default.{needed}"

    def wanted(self, name: str) -> list[tuple[str, Settings]]:
        """The parameter groups of an instance and their values, that of its cluster first."""
        instance = self.store.backend.databases[name]
        groups = [(instance.cluster.parameter_group, True)] if instance.db_cluster_identifier else []
        groups.append((instance.db_parameter_group_name, False))
        return [(group, self.group(group, is_cluster)[1]) for group, is_cluster in groups]

    def apply(self, name: str) -> Settings:
        """The settings with which an instance is about to start."""
        self.instances[name].applied = self.wanted(name)
        return {key: value for _, values in self.instances[name].applied for key, value in values.items()}

    def _apply_status(self, name: str, index: int) -> str:
        resource = self.instances[name]
        if not resource.applied or resource.applied[index] == self.wanted(name)[index]:
            return "in-sync"
        return "applying" if resource.is_busy else "pending-reboot"

    def complete_instance(self, instance: Members) -> Members:
        name = instance["DBInstanceIdentifier"]
        resource = self.instances[name]
        instance |= {"DBInstanceStatus": resource.state, "DbiResourceId": resource.resource_id}
        instance["PendingModifiedValues"] = resource.pending
        instance["DBParameterGroups"][0]["ParameterApplyStatus"] = self._apply_status(name, -1)
        if source := instance.get("ReadReplicaSourceDBInstanceIdentifier"):
            is_normal = source in self.store.backend.databases and resource.state != "creating"
            instance["StatusInfos"] = [
                {"StatusType": "read replication", "Normal": True, "Status": "replicating"}
            ] * is_normal
        if resource.state == "creating":
            del instance["Endpoint"]
        elif name in self.servers:
            instance["Endpoint"] = {"Address": "127.0.0.1", "Port": self.servers[name].port}
        return instance

    def complete_cluster(self, cluster: Members) -> Members:
        resource = self.clusters[cluster["DBClusterIdentifier"]]
        cluster |= {"Status": resource.state, "PendingModifiedValues": resource.pending}
        for member in cluster["DBClusterMembers"]:
            member["DBClusterParameterGroupStatus"] = self._apply_status(member["DBInstanceIdentifier"], 0)
        if self.config["has_servers"]:
            cluster |= {"Endpoint": "127.0.0.1", "ReaderEndpoint": "127.0.0.1"}
        else:
            # moto gives each cluster a suffix of its own, where AWS has that of the account's instances.
            suffix = f"aaaaaaaaaa.{self.store.region}.rds.amazonaws.com"
            name = cluster["DBClusterIdentifier"]
            cluster |= {"Endpoint": f"{name}.cluster-{suffix}", "ReaderEndpoint": f"{name}.cluster-ro-{suffix}"}
        return cluster

    def complete_snapshot(self, snapshot: Members) -> Members:
        state = self.snapshots[snapshot["DBSnapshotIdentifier"]].state
        return snapshot | {"Status": state, "PercentProgress": 40 if state == "creating" else 100}

    def instance(self, name: str) -> Members:
        return self.complete_instance(
            self.store.call("DescribeDBInstances", DBInstanceIdentifier=name)["DBInstances"][0]
        )

    def cluster(self, name: str) -> Members:
        return self.complete_cluster(self.store.call("DescribeDBClusters", DBClusterIdentifier=name)["DBClusters"][0])

    def snapshot(self, name: str) -> Members:
        return self.complete_snapshot(
            self.store.call("DescribeDBSnapshots", DBSnapshotIdentifier=name)["DBSnapshots"][0]
        )
