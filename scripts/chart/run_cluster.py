"""Installs the chart with the values of its page on the cluster of kubernetes.py, and operates it as the page says.

Usage: run_cluster.py EXECUTABLE, through check-chart.sh. After a failure, the logs remain in the printed directory.
"""

import json
import shutil
import signal
import ssl
import subprocess
import sys
import tempfile
import time
import urllib.request
from pathlib import Path

import pymysql

from chart import CHART, example, merge, run
from kubernetes import HOST_IP, NAMESPACE, Authority, Kubelet, answers, api, declare_kind, start_control_plane, wait_for

PASSWORD = "secret"
# The pods have no cgroups, so the memory limit is in the configuration.
CONFIG = 'memory-limit = "1GiB"\n'


class Cluster:
    """A release of the chart. The steps run in order, each on the cluster that the previous one has left."""

    def __init__(self, work, executable):
        self.work = work
        self.executable = executable
        authority = Authority()
        start_control_plane(work, authority)
        for kind in ["Certificate", "Issuer"]:
            declare_kind("cert-manager.io", kind)
        for kind in ["PodMonitor", "PrometheusRule"]:
            declare_kind("monitoring.coreos.com", kind)
        run("kubectl", "create", "namespace", NAMESPACE)
        run("kubectl", "label", "namespace", NAMESPACE, "pod-security.kubernetes.io/enforce=restricted")
        self.kubelet = Kubelet(work, authority, executable)
        self.values = merge(example("values.yaml"), {"proxy": {"enabled": True, "replicas": 1}})
        self.values = merge(self.values, {"node": {"minReadySeconds": 2}})
        self.values["config"] = CONFIG + self.values["config"]
        self.session = None
        self.rows = 0

    def helm(self, change=None, succeeds=True):
        values = merge(self.values, change or {})
        output = run("helm", "upgrade", "--install", "rutile", CHART, "--values=-", input=json.dumps(values), succeeds=succeeds)
        if succeeds:
            self.values = values
        return output

    def pod(self, prefix):
        def find():
            pods = self.kubelet.live_pods()
            return next((pod for pod in pods if pod.name.startswith(prefix) and not pod.deleted.is_set()), None)

        return wait_for(prefix, find)

    def ready_pod(self, prefix):
        return wait_for(f"{prefix} to be ready", lambda: (pod := self.pod(prefix)).is_ready and pod)

    def nodes(self):
        return [self.pod(f"rutile-node-{ordinal}") for ordinal in range(self.values.get("replicas", 3))]

    def rutile(self, *arguments):
        result = self.ready_pod("rutile-node-0").execute("rutile", *arguments)
        assert result.returncode == 0, result.stdout
        return result.stdout

    def wait_until_healthy(self):
        """Waits until all nodes are updated and ready, and `rutile doctor` finds no problem."""

        def is_updated():
            nodes = api(f"apis/apps/v1/namespaces/{NAMESPACE}/statefulsets/rutile-node")
            counts = [nodes["status"].get(count) for count in ["replicas", "updatedReplicas", "availableReplicas"]]
            is_current = nodes["status"].get("observedGeneration") == nodes["metadata"]["generation"]
            return is_current and set(counts) == {nodes["spec"]["replicas"]} and all(pod.is_ready for pod in self.nodes())

        wait_for("all nodes to be updated and ready", is_updated)
        wait_for("rutile doctor", lambda: self.nodes()[0].execute("rutile", "doctor").returncode == 0)

    def updater_says(self, text):
        """Returns a condition: the updater has logged `text` since this call."""
        log = self.ready_pod("rutile-updater").log
        start = len(log.read_text())
        return lambda: text in log.read_text()[start:]

    def connect(self, prefix):
        return pymysql.connect(host=self.ready_pod(prefix).ip, port=4000, user="root", password=PASSWORD, autocommit=True)

    def query(self, statement):
        with self.connect("rutile-node-0") as connection, connection.cursor() as cursor:
            cursor.execute(statement)
            return cursor.fetchall()

    def insert(self):
        """Inserts a row through the proxy, always on the same connection."""
        self.session = self.session or self.connect("rutile-proxy")
        self.session.query(f"INSERT INTO shop.item VALUES ({self.rows})")
        self.rows += 1

    def check_rows(self, database="shop"):
        assert self.query(f"SELECT COUNT(*) FROM {database}.item") == ((self.rows,),)

    def admission_refuses_an_unrestricted_pod(self):
        default = f"api/v1/namespaces/{NAMESPACE}/serviceaccounts"
        wait_for("the default service account", lambda: api(default)["items"])
        assert "violates PodSecurity" in run("kubectl", "run", "plain", "--image=rutile", succeeds=False)

    def install(self):
        with open(self.work / "s3.log", "w") as log:
            subprocess.Popen([sys.executable, "-m", "moto.server", "-H", HOST_IP, "-p", "9000"], stdout=log, stderr=log)
        endpoint = f"http://{HOST_IP}:9000"
        wait_for("the S3 server", lambda: answers(endpoint))
        urllib.request.urlopen(urllib.request.Request(f"{endpoint}/backups", method="PUT")).close()
        run(self.executable, "encrypt", "--generate-key", self.work / "master.key")
        credentials = ["AWS_ACCESS_KEY_ID=a", "AWS_SECRET_ACCESS_KEY=b", f"AWS_ENDPOINT={endpoint}", "AWS_ALLOW_HTTP=true"]
        for name, sources in {
            "rutile-root": [f"--from-literal=password={PASSWORD}"],
            "rutile-master-key": [f"--from-file={self.work}/master.key"],
            "rutile-backup-password": ["--from-literal=password=backup-secret"],
            "rutile-bucket": [f"--from-literal={entry}" for entry in credentials],
        }.items():
            run("kubectl", "create", "secret", "generic", name, *sources)
        self.helm()
        run("kubectl", "wait", "--for=jsonpath={.status.readyReplicas}=3", "--timeout=10m", "statefulset/rutile-node")
        self.wait_until_healthy()
        assert [pod.restarts for pod in self.nodes()] == [0, 0, 0]
        self.query("CREATE DATABASE shop")
        self.query("CREATE TABLE shop.item (id INT PRIMARY KEY)")
        self.insert()
        assert self.query("SELECT DISTINCT encrypted FROM information_schema.rutile_encryption_status") == (("YES",),)
        findings = self.rutile("doctor")
        assert "expires in" not in findings and "open to other users" not in findings, findings

    def sidecar_reaches_the_nodes_but_not_their_other_ports(self):
        run("kubectl", "apply", "--filename=-", input=json.dumps(merge(example("app.yaml"), {"spec": {"replicas": 1}})))
        app = self.ready_pod("app-")
        client = ["mysql", "--no-defaults", "-h127.0.0.1", "-P4000", "-uroot", f"-p{PASSWORD}", "-Ne", "SELECT 6 * 7"]
        assert "42" in app.execute(*client).stdout
        status = ["curl", "--max-time", "5", "--insecure", f"https://{self.nodes()[0].ip}:10780/status"]
        assert app.execute(*status).returncode != 0
        assert self.ready_pod("rutile-updater").execute(*status).returncode == 0
        run("kubectl", "delete", "deployment", "app")

    def prometheus_can_verify_each_pod(self):
        for monitor in api(f"apis/monitoring.coreos.com/v1/namespaces/{NAMESPACE}/podmonitors")["items"]:
            pod = self.ready_pod(monitor["metadata"]["name"])
            name = monitor["spec"]["podMetricsEndpoints"][0]["tlsConfig"]["serverName"]
            target = ["--resolve", f"{name}:10780:{pod.ip}", f"https://{name}:10780/metrics"]
            assert "rutile_" in run("curl", "--fail", "--noproxy", "*", "--cacert", self.work / "ca.crt", *target)

    def renewed_certificates_are_used_without_a_restart(self):
        for pod in [*self.nodes(), self.pod("rutile-proxy")]:
            pod.issue_certificate()
            assert ssl.get_server_certificate((pod.ip, 10780)) == (pod.directory / "certs/tls.crt").read_text()
        self.insert()

    def rolling_update_keeps_a_connection_open(self):
        old = self.nodes()
        self.helm({"config": 'log-level = "info"\n' + self.values["config"]})

        def is_replaced():
            self.insert()
            live = [pod for pod in self.kubelet.live_pods() if pod.name.startswith("rutile-node")]
            assert sum(pod.is_ready and not pod.deleted.is_set() for pod in live) >= 2
            return all(pod.is_gone for pod in old)

        wait_for("the update", is_replaced)
        self.wait_until_healthy()
        self.check_rows()
        assert [pod.process.returncode for pod in old] == [0, 0, 0]

    def update_waits_for_a_failure_that_kubernetes_has_not_noticed(self):
        old = self.nodes()
        is_waiting = self.updater_says("Waiting until rutile-node-2 can be stopped")
        old[0].skips_probes = True
        old[0].send_signal(signal.SIGSTOP)
        run("kubectl", "rollout", "restart", "statefulset/rutile-node")
        wait_for("the updater to wait", is_waiting)
        assert not any(pod.deleted.is_set() for pod in old)
        # Neither of the others can be stopped, and both are ready.
        wait_for("the others to be ready", lambda: all(pod.probe("readinessProbe") for pod in old[1:]))
        self.insert()

        # Once the failure is noticed, the failed pod is replaced first, and the budget protects the others.
        old[0].skips_probes = False
        wait_for("the failed pod to be evicted", old[0].deleted.is_set)
        assert not any(pod.deleted.is_set() for pod in old[1:])
        eviction = json.dumps({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": old[1].name}})
        path = f"/api/v1/namespaces/{NAMESPACE}/pods/{old[1].name}/eviction"
        assert "disruption budget" in run("kubectl", "create", "--raw", path, "--filename=-", input=eviction, succeeds=False)
        old[0].send_signal(signal.SIGKILL)
        wait_for("the update", lambda: all(pod.is_gone for pod in old))
        self.wait_until_healthy()
        self.insert()

    def bad_update_stops_at_one_node_and_is_rolled_back(self):
        old = self.nodes()
        values = self.values
        is_waiting = self.updater_says("Waiting until all pods are available, before rutile-node-1")
        self.helm({"config": "misspelled = 1"})
        wait_for("the new pod to fail", lambda: self.pod("rutile-node-2").restarts)
        wait_for("the updater to wait", is_waiting)
        self.insert()
        run("helm", "rollback", "rutile")
        self.values = values
        self.wait_until_healthy()
        assert self.nodes()[:2] == old[:2]

    def all_nodes_restart_at_once(self):
        old = self.nodes()
        self.session.close()
        self.session = None
        run("kubectl", "delete", "pods", *[pod.name for pod in old])
        self.wait_until_healthy()
        self.check_rows()

    def node_with_a_lost_volume_is_replaced(self):
        run("kubectl", "delete", "pvc/data-rutile-node-1", "pod/rutile-node-1")
        self.wait_until_healthy()
        self.check_rows()

    def cluster_grows_and_shrinks(self):
        old = self.nodes()
        self.helm({"replicas": 4})
        self.wait_until_healthy()
        name = f"rutile-node-3.rutile-node.{NAMESPACE}.svc"
        assert name in self.rutile("ctl", "nodes")
        assert f"rutile ctl node remove {name} --wait" in self.helm({"replicas": 3}, succeeds=False)
        self.rutile("ctl", "node", "remove", name, "--wait")
        removed = self.pod("rutile-node-3")
        wait_for("the removed node to refuse to start", lambda: removed.process.poll() == 78 and not removed.reported[0])
        self.helm({"replicas": 3})
        run("kubectl", "delete", "pvc", "data-rutile-node-3")
        self.wait_until_healthy()
        assert self.nodes() == old
        self.rutile("ctl", "upgrade", "finalize")

    def backup_restores_all_rows(self):
        run("kubectl", "wait", "--for=condition=complete", "--timeout=10m", "job", "--all")
        url = self.values["backup"]["url"]
        [[now]] = self.query("SELECT UTC_TIMESTAMP(3)")

        def is_covered():
            with self.connect("rutile-node-0") as connection, connection.cursor(pymysql.cursors.DictCursor) as cursor:
                cursor.execute("SHOW BACKUPS")
                return str(cursor.fetchone()["Until_UTC"]) > str(now)

        wait_for("the continuous backup", is_covered)
        self.query(f"RESTORE DATABASE shop AS restored FROM '{url}' ENCRYPTION_PASSWORD = 'backup-secret'")
        self.check_rows("restored")

    def backup_mode_can_be_changed(self):
        for mode in ["incremental", "full"]:
            self.helm({"backup": {"mode": mode}})
            run("kubectl", "wait", "--for=condition=complete", "--timeout=10m", "job", "--all")
            schedule = str(self.query("SHOW BACKUPS")[0])
            assert "scheduled" in schedule and ("incremental" in schedule.lower()) == (mode == "incremental"), schedule

    def uninstalling_keeps_the_data(self):
        run("helm", "uninstall", "rutile")
        wait_for("all pods to stop", lambda: not self.kubelet.live_pods())
        # No node starts with this configuration, so none can say whether another can be stopped.
        config = self.values["config"]
        self.helm({"config": "misspelled = 1"})
        wait_for("all nodes to fail", lambda: all(pod.restarts for pod in self.nodes()))
        self.helm({"config": config})
        self.wait_until_healthy()
        self.check_rows()


def main():
    work = Path(tempfile.mkdtemp(prefix="rutile-chart-"))
    print(f"The logs are in {work}.")
    cluster = Cluster(work, sys.argv[1])
    for step in [
        cluster.admission_refuses_an_unrestricted_pod,
        cluster.install,
        cluster.sidecar_reaches_the_nodes_but_not_their_other_ports,
        cluster.prometheus_can_verify_each_pod,
        cluster.renewed_certificates_are_used_without_a_restart,
        cluster.rolling_update_keeps_a_connection_open,
        cluster.update_waits_for_a_failure_that_kubernetes_has_not_noticed,
        cluster.bad_update_stops_at_one_node_and_is_rolled_back,
        cluster.all_nodes_restart_at_once,
        cluster.node_with_a_lost_volume_is_replaced,
        cluster.cluster_grows_and_shrinks,
        cluster.backup_restores_all_rows,
        cluster.backup_mode_can_be_changed,
        cluster.uninstalling_keeps_the_data,
    ]:
        started = time.monotonic()
        step()
        print(f"ok {time.monotonic() - started:4.0f} s  {step.__name__.replace('_', ' ')}")
    run("helm", "uninstall", "rutile")
    wait_for("all pods to stop", lambda: not cluster.kubelet.live_pods())
    cluster.kubelet.stop()
    shutil.rmtree(work, ignore_errors=True)


if __name__ == "__main__":
    main()
