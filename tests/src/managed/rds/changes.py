"""The actions that create, modify and delete instances, clusters and snapshots. They end in the background."""

import shutil
import time
from collections.abc import Callable

from .account import Account, Resource
from .catalog import CLASSES, major_of
from .protocol import Members, Refusal, require
from .queries import Action
from .servers import Server, Settings

INSTANCE_STATE, CLUSTER_STATE = "InvalidDBInstanceState", "InvalidDBClusterStateFault"
PENDING = (
    "EngineVersion",
    "DBInstanceClass",
    "AllocatedStorage",
    "MultiAZ",
    "StorageType",
    "Iops",
    "StorageThroughput",
)


def _idle_instance(account: Account, name: str) -> Members:
    instance = account.instance(name)
    account.instances[name].require_available(INSTANCE_STATE)
    return instance


def _writer(cluster: Members) -> str | None:
    return next(
        (member["DBInstanceIdentifier"] for member in cluster["DBClusterMembers"] if member["IsClusterWriter"]), None
    )


def _check_class(request: Members) -> None:
    if request.get("DBInstanceClass", CLASSES[0]) not in CLASSES:
        raise Refusal("InvalidParameterCombination", f"RDS does not support the class {request['DBInstanceClass']}.")


def _create(
    account: Account, action: str, request: Members, source: Members, fill: Callable[[Server, Settings], None]
) -> Members:
    """Creates an instance, whose server `fill` starts."""
    name, engine, version = request["DBInstanceIdentifier"], source["Engine"], source["EngineVersion"]
    if name in account.store.backend.databases:
        raise Refusal("DBInstanceAlreadyExists", "DB instance already exists")
    require(name in account.config["nodes"], f"no port is reserved for {name}")
    _check_class(request)
    group = account.group_for(request.get("DBParameterGroupName"), engine, version)
    account.store.call(action, **request | {"DBParameterGroupName": group})
    # moto copies these from the source.
    instance = account.store.backend.databases[name]
    instance.tags, instance.replicas = request.get("Tags", []), []
    instance.multi_az, instance.deletion_protection = (
        request.get("MultiAZ", False),
        request.get("DeletionProtection", False),
    )
    instance.copy_tags_to_snapshot = request.get("CopyTagsToSnapshot", False)
    server, resource = account.add_server(name, version), account.instances[name]

    def work() -> None:
        settings = account.apply(name)
        with account.unlocked():
            fill(server, settings)
        account.enter([resource], "backing-up")

    account.begin([resource], "creating", work)
    return {"DBInstance": account.instance(name)}


def _restorer(account: Account, volume: str, port: int) -> Callable[[Server, Settings], None]:
    def fill(server: Server, settings: Settings) -> None:
        require(port == server.port, f"the port is {port} instead of {server.port}")
        server.restore(account.directory / volume, settings, account.config["lsn"] == "wrong")

    return fill


def _follower(account: Account, primary: str) -> Callable[[Server, Settings], None]:
    return lambda server, settings: server.follow(account.servers[primary], settings)


def _copy(account: Account, instance: str, volume: str) -> None:
    with account.unlocked():
        account.servers[instance].copy(account.directory / volume, account.config["keeps_slots"])


def _add_snapshot(account: Account, source: str, name: str, tags: list[Members], work: Callable[[], None]) -> None:
    account.store.call("CreateDBSnapshot", DBInstanceIdentifier=source, DBSnapshotIdentifier=name, Tags=tags)
    account.store.backend.database_snapshots[name].dbi_resource_id = account.instances[source].resource_id
    account.begin([account.snapshots[name]], "creating", work)


def create_snapshot(account: Account, request: Members) -> Members:
    source, name = request["DBInstanceIdentifier"], request["DBSnapshotIdentifier"]
    if name not in account.store.backend.database_snapshots:
        _idle_instance(account, source)
    _add_snapshot(account, source, name, request.get("Tags", []), lambda: _copy(account, source, f"snapshot-{name}"))
    account.begin([account.instances[source]], "backing-up", lambda: None)
    return {"DBSnapshot": account.snapshot(name)}


def restore_instance(account: Account, request: Members) -> Members:
    name = request["DBSnapshotIdentifier"]
    snapshot = account.snapshot(name)
    account.snapshots[name].require_available("InvalidDBSnapshotState")
    fill = _restorer(account, f"snapshot-{name}", request.get("Port") or snapshot["Port"])
    return _create(
        account, "RestoreDBInstanceFromDBSnapshot", {"DBSubnetGroupName": "default"} | request, snapshot, fill
    )


def create_replica(account: Account, request: Members) -> Members:
    primary = request["SourceDBInstanceIdentifier"]
    source = _idle_instance(account, primary)
    if not source["BackupRetentionPeriod"]:
        raise Refusal(INSTANCE_STATE, "Automated backups are not enabled for this database instance.")
    inherited = {"DBParameterGroupName": source["DBParameterGroups"][0]["DBParameterGroupName"]}
    reply = _create(account, "CreateDBInstanceReadReplica", inherited | request, source, _follower(account, primary))
    account.begin([account.instances[primary]], "modifying", lambda: None)
    return reply


def clone_cluster(account: Account, request: Members) -> Members:
    name, source = request["DBClusterIdentifier"], account.cluster(request["SourceDBClusterIdentifier"])
    if name in account.store.backend.clusters:
        raise Refusal("DBClusterAlreadyExistsFault", "DB Cluster already exists")
    require(request.get("RestoreType") == "copy-on-write" and request.get("UseLatestRestorableTime"), "not a clone")
    account.clusters[source["DBClusterIdentifier"]].require_available(CLUSTER_STATE)
    if not (writer := _writer(source)):
        raise Refusal(CLUSTER_STATE, "The source cluster has no writer.")
    group = account.group_for(
        request.get("DBClusterParameterGroupName"), source["Engine"], source["EngineVersion"], True
    )
    defaults = {"DBSubnetGroupName": "default", "DeletionProtection": False, "CopyTagsToSnapshot": False, "Port": 5432}
    account.store.call("RestoreDBClusterToPointInTime", **defaults | request | {"DBClusterParameterGroupName": group})
    account.store.backend.clusters[name].tags = request.get("Tags", [])
    account.begin([account.clusters[name]], "creating", lambda: _copy(account, writer, f"cluster-{name}"))
    return {"DBCluster": account.cluster(name)}


def create_member(account: Account, request: Members) -> Members:
    name = request["DBClusterIdentifier"]
    cluster = account.cluster(name)
    account.clusters[name].require_available(CLUSTER_STATE)
    of_cluster = {"AllocatedStorage", "DeletionProtection", "MultiAZ", "VpcSecurityGroupIds", "BackupRetentionPeriod"}
    require(not of_cluster & request.keys(), f"the cluster manages {of_cluster & request.keys()}")
    writer = _writer(cluster)
    fill = _follower(account, writer) if writer else _restorer(account, f"cluster-{name}", cluster["Port"])
    return _create(
        account, "CreateDBInstance", {"DBSubnetGroupName": cluster["DBSubnetGroup"]} | request, cluster, fill
    )


def _is_major_upgrade(account: Account, old: str, request: Members) -> bool:
    new = request.get("EngineVersion", old)
    if new != old and new not in account.catalog.targets(old):
        raise Refusal("InvalidParameterCombination", f"Cannot upgrade postgres from {old} to {new}")
    if major_of(new) != major_of(old) and not request.get("AllowMajorVersionUpgrade"):
        raise Refusal("InvalidParameterCombination", "The AllowMajorVersionUpgrade flag must be present.")
    return major_of(new) != major_of(old)


def _next_group(
    account: Account, asked: str | None, present: str, engine: str, version: str, is_cluster: bool = False
) -> str:
    return account.group_for(
        asked or (None if present.startswith("default.") else present), engine, version, is_cluster
    )


def _upgrade(account: Account, kind: str, name: str, instance: str, version: str) -> bool:
    """Returns whether the precheck has passed. The server keeps its parameters until it is rebooted."""
    server, resource, major = account.servers[instance], account.instances[instance], account.majors[major_of(version)]
    with account.unlocked():
        obstacles = server.obstacles()
    if obstacles := obstacles + [account.precheck_failure] * bool(account.precheck_failure):
        reasons = "".join(f"- The instance could not be upgraded because {obstacle}.\n" for obstacle in obstacles)
        log = f"error/pg_upgrade_precheck.log.{int(time.time() * 1000)}"
        resource.logs[log] = f"Upgrade could not be run. Please take appropriate action:\n{reasons}"
        subject = "cluster" if kind == "db-cluster" else "instance"
        account.add_event(
            kind,
            name,
            (
                f"Database {subject} is in a state that cannot be upgraded: PreUpgrade checks failed: The instance could not be "
                "upgraded because of incompatible settings. Please check the pg_upgrade_precheck.log file for more details."
            ),
        )
        return False
    known = account.catalog.settings[major.number]
    settings = {key: value for _, values in resource.applied for key, value in values.items() if key in known}
    with account.unlocked():
        server.upgrade(major, settings)
    account.add_event(kind, name, f"Database engine major version has been upgraded to {version}.")
    return True


def modify_instance(account: Account, request: Members) -> Members:
    name = request["DBInstanceIdentifier"]
    instance, resource = _idle_instance(account, name), account.instances[name]
    _check_class(request)
    version = request.get("EngineVersion") or instance["EngineVersion"]
    is_major = _is_major_upgrade(account, instance["EngineVersion"], request)
    present = instance["DBParameterGroups"][0]["DBParameterGroupName"]
    group = _next_group(account, request.get("DBParameterGroupName"), present, instance["Engine"], version)
    pending = {key: request[key] for key in PENDING if key in request and request[key] != instance.get(key)}
    require(request.get("ApplyImmediately") or not pending, f"{pending} would wait for the maintenance window")
    require(
        "EngineVersion" not in pending or not instance.get("DBClusterIdentifier"), "the cluster manages the version"
    )
    require(not (is_major and instance["ReadReplicaDBInstanceIdentifiers"]), "replicas cannot be upgraded here")
    later = pending | {"DBParameterGroupName": group}
    deferred = PENDING + ("DBParameterGroupName",) * is_major
    account.store.call("ModifyDBInstance", **{key: value for key, value in request.items() if key not in deferred})

    def work() -> None:
        account.enter([resource], "upgrading" if "EngineVersion" in pending else "modifying")
        if not is_major or _upgrade(account, "db-instance", name, name, version):
            account.store.call("ModifyDBInstance", DBInstanceIdentifier=name, **later)

    if pending or group != present:
        resource.pending = pending
        account.begin([resource], "available", work)
    return {"DBInstance": account.instance(name)}


def modify_cluster(account: Account, request: Members) -> Members:
    name = request["DBClusterIdentifier"]
    cluster, resource = account.cluster(name), account.clusters[name]
    resource.require_available(CLUSTER_STATE)
    engine, version = cluster["Engine"], request.get("EngineVersion") or cluster["EngineVersion"]
    is_major = _is_major_upgrade(account, cluster["EngineVersion"], request)
    present = cluster["DBClusterParameterGroup"]
    group = _next_group(account, request.get("DBClusterParameterGroupName"), present, engine, version, True)
    if "DBInstanceParameterGroupName" in request and not is_major:
        raise Refusal(
            "InvalidParameterCombination", "DBInstanceParameterGroupName is only for a major version upgrade."
        )
    members = [member["DBInstanceIdentifier"] for member in cluster["DBClusterMembers"]]
    is_upgrade = version != cluster["EngineVersion"]
    if is_upgrade:
        require(request.get("ApplyImmediately"), "the upgrade would wait for the maintenance window")
        require(len(members) == 1, "only a cluster with one instance can be upgraded here")
        own = _idle_instance(account, members[0])["DBParameterGroups"][0]["DBParameterGroupName"]
        own = _next_group(account, request.get("DBInstanceParameterGroupName"), own, engine, version)
    deferred = ("EngineVersion", "DBInstanceParameterGroupName") + ("DBClusterParameterGroupName",) * is_upgrade
    account.store.call("ModifyDBCluster", **{key: value for key, value in request.items() if key not in deferred})
    resources = [resource] + [account.instances[member] for member in members] * is_upgrade

    def work() -> None:
        account.enter(resources, "upgrading" if is_upgrade else "modifying")
        if is_upgrade and (not is_major or _upgrade(account, "db-cluster", name, members[0], version)):
            account.store.call(
                "ModifyDBCluster", DBClusterIdentifier=name, EngineVersion=version, DBClusterParameterGroupName=group
            )
            account.store.call("ModifyDBInstance", DBInstanceIdentifier=members[0], DBParameterGroupName=own)

    if is_upgrade or group != present:
        resource.pending = {"EngineVersion": version} if is_upgrade else {}
        account.begin(resources, "available", work)
    return {"DBCluster": account.cluster(name)}


def reboot_instance(account: Account, request: Members) -> Members:
    name = _idle_instance(account, request["DBInstanceIdentifier"])["DBInstanceIdentifier"]

    def work() -> None:
        settings = account.apply(name)
        with account.unlocked():
            account.servers[name].stop()
            account.servers[name].start(settings)

    account.begin([account.instances[name]], "rebooting", work)
    return {"DBInstance": account.instance(name)}


def _check_deletion(resource: Members, request: Members, snapshots: Members, exists: str) -> str | None:
    """Returns the name of the final snapshot."""
    if resource.get("DeletionProtection"):
        raise Refusal(
            "InvalidParameterCombination", "Cannot delete a protected resource, please disable deletion protection."
        )
    final = request.get("FinalDBSnapshotIdentifier")
    if bool(final) == request.get("SkipFinalSnapshot", False):
        raise Refusal("InvalidParameterCombination", "Specify either FinalDBSnapshotIdentifier or SkipFinalSnapshot.")
    if final and final in snapshots:
        raise Refusal(exists, f"Cannot create the snapshot because {final} already exists.")
    return final


def delete_instance(account: Account, request: Members) -> Members:
    name = request["DBInstanceIdentifier"]
    instance, backend = _idle_instance(account, name), account.store.backend
    require(not instance["ReadReplicaDBInstanceIdentifiers"], f"the replicas of {name} would be promoted")
    primary = instance.get("ReadReplicaSourceDBInstanceIdentifier")
    if cluster := instance.get("DBClusterIdentifier") and account.cluster(instance["DBClusterIdentifier"]):
        members = [account.instances[member["DBInstanceIdentifier"]] for member in cluster["DBClusterMembers"]]
        primary, is_last = _writer(cluster), sum(member.state != "deleting" for member in members) == 1
        require(primary != name or is_last, "a reader would be promoted")
        if is_last and cluster["DeletionProtection"]:
            raise Refusal("InvalidParameterCombination", "Cannot delete the last instance of a protected cluster.")
    elif final := _check_deletion(instance, request, backend.database_snapshots, "DBSnapshotAlreadyExists"):
        require(not primary, "a replica has no final snapshot")
        _add_snapshot(account, name, final, [], lambda: None)
    require(not cluster or "FinalDBSnapshotIdentifier" not in request, "an instance of a cluster has no final snapshot")

    def work() -> None:
        if server := account.servers.get(name):
            with account.unlocked():
                server.remove()
            del account.servers[name]
            if primary in account.servers and account.instances[primary].state != "deleting":
                account.servers[primary].sql(f"SELECT pg_drop_replication_slot('rds_{server.name}')")
        account.store.call("DeleteDBInstance", DBInstanceIdentifier=name, SkipFinalSnapshot=True)
        del account.instances[name]

    account.begin([account.instances[name]], "deleting", work)
    return {"DBInstance": account.instance(name)}


def _discard(
    account: Account, resources: dict[str, Resource], name: str, volume: str, action: str, request: Members
) -> None:
    def work() -> None:
        shutil.rmtree(account.directory / volume, ignore_errors=True)
        account.store.call(action, **request)
        del resources[name]

    account.begin([resources[name]], "deleting", work)


def delete_cluster(account: Account, request: Members) -> Members:
    name = request["DBClusterIdentifier"]
    cluster = account.cluster(name)
    account.clusters[name].require_available(CLUSTER_STATE)
    _check_deletion(cluster, request, account.store.backend.cluster_snapshots, "DBClusterSnapshotAlreadyExistsFault")
    if cluster["DBClusterMembers"]:
        raise Refusal(CLUSTER_STATE, "Cluster cannot be deleted, it still contains DB instances.")
    _discard(account, account.clusters, name, f"cluster-{name}", "DeleteDBCluster", request)
    return {"DBCluster": account.cluster(name)}


def delete_snapshot(account: Account, request: Members) -> Members:
    name = account.snapshot(request["DBSnapshotIdentifier"])["DBSnapshotIdentifier"]
    account.snapshots[name].require_available("InvalidDBSnapshotState")
    _discard(account, account.snapshots, name, f"snapshot-{name}", "DeleteDBSnapshot", request)
    return {"DBSnapshot": account.snapshot(name)}


ACTIONS: dict[str, Action] = {
    "CreateDBSnapshot": create_snapshot,
    "RestoreDBInstanceFromDBSnapshot": restore_instance,
    "CreateDBInstanceReadReplica": create_replica,
    "RestoreDBClusterToPointInTime": clone_cluster,
    "CreateDBInstance": create_member,
    "ModifyDBInstance": modify_instance,
    "ModifyDBCluster": modify_cluster,
    "RebootDBInstance": reboot_instance,
    "DeleteDBInstance": delete_instance,
    "DeleteDBCluster": delete_cluster,
    "DeleteDBSnapshot": delete_snapshot,
}
