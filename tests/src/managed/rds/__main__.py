"""Simulates the RDS API on a loopback port: python -m rds CONFIG. The harness writes the configuration, as JSON.

POST /control takes orders as JSON, and returns all resources, calls and violations.
"""

import json
import sys
import traceback
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qsl

from . import changes, protocol, queries
from .account import Account
from .protocol import Members, Refusal, Violation
from .source import add_source, add_stranger

ACTIONS = queries.ACTIONS | changes.ACTIONS
# They report a mistake of the client.
INVALID = ("InvalidParameterValue", "InvalidParameterCombination")


class Service:
    def __init__(self, config: Members) -> None:
        self.account = Account(config)
        self.calls: list[Members] = []
        add_source(self.account)

    def answer(self, authorization: str, form: dict[str, str]) -> tuple[int, str]:
        call = {"action": form.get("Action", ""), "error": ""}
        self.calls.append(call)
        line = str(form)
        try:
            protocol.check_signature(authorization, self.account.store.region)
            operation, request = protocol.decode(form)
            try:
                if (period := self.account.config["throttle_every"]) and len(self.calls) % period == 0:
                    raise Refusal("Throttling", "Rate exceeded")
                protocol.require(operation.name in ACTIONS, "the action is not simulated")
                reply = ACTIONS[operation.name](self.account, request)
                return 200, protocol.encode(operation, protocol.page(operation, request, reply))
            except Refusal as refusal:
                call["error"] = refusal.code
                protocol.require(refusal.code not in INVALID, refusal.message)
                return protocol.refusal_status(operation, refusal), protocol.encode_error(refusal.code, refusal.message)
        except Exception as error:  # noqa: BLE001 (the test fails on it)
            problem = str(error) if isinstance(error, Violation) else traceback.format_exc()
            self.account.violations.append(f"{line}: {problem}")
            call["error"] = call["error"] or INVALID[0]
            return 400, protocol.encode_error(call["error"], problem)
        finally:
            print(line, call["error"], flush=True)

    def control(self, orders: Members) -> Members:
        account = self.account
        account.holds = orders.get("holds", account.holds)
        account.precheck_failure = orders.get("precheck_failure", account.precheck_failure)
        if name := orders.get("add_stranger"):
            add_stranger(account, name)
        if name := orders.get("remove_stranger"):
            account.store.call("DeleteDBInstance", DBInstanceIdentifier=name, SkipFinalSnapshot=True)
            account.instances.pop(name, None)
        account.lock.notify_all()
        return {
            "resources": self._resources(),
            "held": account.held,
            "calls": self.calls,
            "violations": account.violations,
        }

    def _resources(self) -> Members:
        account, backend = self.account, self.account.store.backend
        found = {f"instance {name}": account.instance(name) for name in backend.databases}
        found |= {f"cluster {name}": account.cluster(name) for name in backend.clusters}
        found |= {f"snapshot {name}": account.snapshot(name) for name in backend.database_snapshots}
        found |= {f"cluster snapshot {name}": {"TagList": one.tags} for name, one in backend.cluster_snapshots.items()}
        for kind, is_cluster in (("group", False), ("cluster group", True)):
            for name, group in account.groups(is_cluster).items():
                if not name.startswith("default."):
                    found[f"{kind} {name}"] = {"Parameters": account.group(name, is_cluster)[1], "TagList": group.tags}
        for resource in found.values():
            resource.pop("LatestRestorableTime", None)
        return found


class Handler(BaseHTTPRequestHandler):
    service: Service

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"])).decode()
        with self.service.account.lock:
            if self.path == "/control":
                status, text = 200, json.dumps(self.service.control(json.loads(body)), default=str)
            else:
                form = dict(parse_qsl(body, keep_blank_values=True))
                status, text = self.service.answer(self.headers.get("Authorization", ""), form)
        self.send_response(status)
        self.send_header("Content-Length", str(len(text.encode())))
        self.end_headers()
        self.wfile.write(text.encode())

    def log_message(self, *_: object) -> None:
        pass


def main() -> None:
    config = json.loads(Path(sys.argv[1]).read_text())
    Handler.service = Service(config | config["options"] | {"has_servers": bool(config["nodes"])})
    ThreadingHTTPServer(("127.0.0.1", config["port"]), Handler).serve_forever()


main()
