"""A Kubernetes cluster that needs no container engine, for a process with its own network, mount and PID namespaces.

etcd, the API server and the controllers are the real programs. `Kubelet` stands in for the rest:

| Part | Stand-in |
|---|---|
| Scheduler | Each pod gets a host of its own |
| Container engine | Bubblewrap, with this machine's /usr, the executable, and the Dockerfile's entry point |
| Pod network and its policy | A bridge, a network namespace with a new address for each pod, and nftables |
| DNS and Services | A shared /etc/hosts, in which a Service names one of its ready pods |
| cert-manager and its CSI driver | `Authority`, which follows the attributes of a volume |
"""

import base64
import datetime
import ipaddress
import itertools
import json
import os
import re
import shutil
import signal
import ssl
import subprocess
import threading
import time
import traceback
import urllib.error
import urllib.request
from contextlib import suppress
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from chart import REPOSITORY, admits, run, selects

HOST_IP = "10.99.0.1"
NAMESPACE = "rutile"
PODS = f"api/v1/namespaces/{NAMESPACE}/pods"
PORTS = [2379, 4000, 10780, 20160]
TOKEN = "administrator"
CONTROLLERS = "statefulset,deployment,replicaset,job,disruption,serviceaccount,garbagecollector,pvc-protection"
WAIT_SECONDS_MAX = 600
UNVERIFIED_TLS = ssl._create_unverified_context()


def wait_for(description, condition):
    """Returns the first true result of `condition`."""
    deadline = time.monotonic() + WAIT_SECONDS_MAX
    while not (result := condition()):
        assert time.monotonic() < deadline, f"timed out waiting for {description}"
        time.sleep(1)
    return result


def api(path, body=None, method=None):
    """Calls the API server as its administrator."""
    content_type = "application/merge-patch+json" if method == "PATCH" else "application/json"
    headers = {"Authorization": f"Bearer {TOKEN}", "Content-Type": content_type}
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(f"https://{HOST_IP}/{path}", data, headers, method=method)
    with urllib.request.urlopen(request, context=UNVERIFIED_TLS, timeout=60) as response:
        return json.load(response)


def answers(url, timeout=5):
    try:
        urllib.request.urlopen(url, context=UNVERIFIED_TLS, timeout=timeout).close()
    except OSError:
        return False
    return True


def write_file(path, content, group=0, mode=0o644):
    """Replaces a file atomically."""
    temporary = path.with_name(f".{path.name}")
    temporary.write_bytes(content)
    os.chown(temporary, 0, group)
    temporary.chmod(mode)
    temporary.replace(path)


class Authority:
    """A CA like that of the chart."""

    def __init__(self):
        self.key = ec.generate_private_key(ec.SECP256R1())
        self.name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "Rutile authority")])
        self.certificate = self.sign(self.name, self.key, 87600, [x509.BasicConstraints(True, None)])

    def sign(self, subject, key, hours, extensions):
        now = datetime.datetime.now(datetime.UTC)
        until = now + datetime.timedelta(hours=hours)
        builder = x509.CertificateBuilder(self.name, subject, key.public_key(), x509.random_serial_number(), now, until)
        for extension in extensions:
            builder = builder.add_extension(extension, critical=False)
        return builder.sign(self.key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)

    def issue(self, directory, attributes):
        """Writes ca.crt, tls.crt and tls.key. The attributes are those of a CSI volume, without their prefix."""
        assert (attributes["key-algorithm"], attributes["key-encoding"]) == ("ECDSA", "PKCS8")
        key = ec.generate_private_key(ec.SECP256R1())
        unit = x509.NameAttribute(NameOID.ORGANIZATIONAL_UNIT_NAME, attributes["organizationalunits"])
        subject = x509.Name([unit, x509.NameAttribute(NameOID.COMMON_NAME, attributes["common-name"])])
        usages = {"client auth": ExtendedKeyUsageOID.CLIENT_AUTH, "server auth": ExtendedKeyUsageOID.SERVER_AUTH}
        purposes = [oid for usage, oid in usages.items() if usage in attributes["key-usages"].split(",")]
        extensions = [x509.BasicConstraints(False, None), x509.ExtendedKeyUsage(purposes)]
        names = [x509.DNSName(name) for name in attributes.get("dns-names", "").split(",") if name]
        names += [x509.IPAddress(ipaddress.ip_address(ip)) for ip in attributes.get("ip-sans", "").split(",") if ip]
        if names:
            extensions.append(x509.SubjectAlternativeName(names))
        files = {
            "ca.crt": self.certificate,
            "tls.crt": self.sign(subject, key, int(attributes["duration"].removesuffix("h")), extensions),
            "tls.key": key.private_bytes(
                serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
            ),
        }
        for name, content in files.items():
            write_file(directory / name, content, int(attributes.get("fs-group", 0)), 0o440)


def start_control_plane(work, authority):
    """Starts the control plane, and points kubectl and Helm to it."""
    Path("/run/netns").mkdir(exist_ok=True)
    run("mount", "-t", "tmpfs", "tmpfs", "/run/netns")
    links = f"link set lo up\nlink add pods type bridge\naddress add {HOST_IP}/16 dev pods\nlink set pods up\n"
    run("ip", "-batch", "-", input=links)
    attributes = {"key-algorithm": "ECDSA", "key-encoding": "PKCS8", "key-usages": "server auth", "duration": "24h"}
    names = {"common-name": "api", "organizationalunits": "api", "dns-names": "kubernetes.default.svc", "ip-sans": HOST_IP}
    authority.issue(work, attributes | names)
    (work / "tokens.csv").write_text(f"{TOKEN},administrator,1,system:masters\n")
    os.environ["KUBECONFIG"] = str(work / "kubeconfig")
    os.environ["KUBECACHEDIR"] = str(work / "cache")
    run("kubectl", "config", "set-cluster", "a", f"--server=https://{HOST_IP}", f"--certificate-authority={work}/ca.crt")
    run("kubectl", "config", "set-credentials", "a", f"--token={TOKEN}")
    run("kubectl", "config", "set-context", "a", "--cluster=a", "--user=a", f"--namespace={NAMESPACE}")
    run("kubectl", "config", "use-context", "a")

    def start(line):
        command = line.split()
        with open(work / f"{command[0]}.log", "w") as log:
            subprocess.Popen(command, cwd=work, stdout=log, stderr=log)

    start("etcd --data-dir=etcd")
    start(f"""kube-apiserver --etcd-servers=http://127.0.0.1:2379 --advertise-address={HOST_IP} --secure-port=443
        --tls-cert-file=tls.crt --tls-private-key-file=tls.key --token-auth-file=tokens.csv --authorization-mode=RBAC
        --service-account-key-file=tls.crt --service-account-signing-key-file=tls.key
        --service-account-issuer=https://kubernetes.default.svc --service-cluster-ip-range=10.98.0.0/16""")
    wait_for("the API server", lambda: answers(f"https://{HOST_IP}/readyz"))
    start(f"kube-controller-manager --kubeconfig=kubeconfig --leader-elect=false --secure-port=0 --controllers={CONTROLLERS}")


def declare_kind(group, kind):
    """Lets the API server store a custom kind. check_templates.py validates its objects."""
    plural = f"{kind.lower()}s"
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    version = {"name": "v1", "served": True, "storage": True, "schema": schema}
    spec = {"group": group, "names": {"kind": kind, "plural": plural}, "scope": "Namespaced", "versions": [version]}
    api("apis/apiextensions.k8s.io/v1/customresourcedefinitions", {"metadata": {"name": f"{plural}.{group}"}, "spec": spec})


class Pod:
    """Runs a pod's container, with its probes and its preStop hook. Of a pod with a sidecar, it runs the sidecar."""

    def __init__(self, kubelet, manifest, number):
        self.kubelet = kubelet
        self.metadata = manifest["metadata"]
        self.spec = manifest["spec"] | {"nodeName": f"host-{number}"}
        self.name = self.metadata["name"]
        self.container = (self.spec.get("initContainers") or self.spec["containers"])[0]
        self.network = f"pod{number}"
        self.ip = str(ipaddress.ip_address(HOST_IP) + number)
        self.directory = kubelet.work / f"{self.name}.{number}"
        self.log = kubelet.work / f"{self.name}.{number}.log"
        self.environment = {}
        self.process = None
        # The last status: whether the container runs, has started and is ready, and the phase.
        self.reported = None
        self.is_connected = False
        self.is_started = False
        self.is_ready = False
        self.is_gone = False
        self.restarts = 0
        self.deleted = threading.Event()
        # Set by a test, to keep the kubelet from noticing that the pod has failed.
        self.skips_probes = False

    def field(self, path):
        if match := re.fullmatch(r"metadata\.(\w+)\['(.*)'\]", path):
            return self.metadata.get(match[1], {}).get(match[2], "")
        return {"metadata.name": self.name, "spec.nodeName": self.spec["nodeName"]}[path]

    def issue_certificate(self):
        [volume] = [volume for volume in self.spec["volumes"] if "csi" in volume]
        attributes = {
            name.removeprefix("csi.cert-manager.io/"): value.replace("${POD_NAME}", self.name)
            for name, value in volume["csi"]["volumeAttributes"].items()
        }
        self.kubelet.authority.issue(self.directory / volume["name"], attributes)

    def prepare_volume(self, volume):
        """Returns the directory of a volume."""
        group = self.spec["securityContext"]["fsGroup"]
        path = self.directory / volume["name"]
        if claim := volume.get("persistentVolumeClaim"):
            claim = api(f"api/v1/namespaces/{NAMESPACE}/persistentvolumeclaims/{claim['claimName']}")
            path = self.kubelet.work / claim["metadata"]["uid"]
        path.mkdir(parents=True, exist_ok=True)
        os.chown(path, 0, group)
        path.chmod(0o2775)
        if "csi" in volume:
            self.issue_certificate()
        elif source := volume.get("secret"):
            for item in source["items"]:
                write_file(path / item["path"], secret(source["secretName"])[item["key"]], group, source["defaultMode"])
        elif source := volume.get("downwardAPI"):
            for item in source["items"]:
                write_file(path / item["path"], self.field(item["fieldRef"]["fieldPath"]).encode())
        elif "projected" in volume:
            write_file(path / "token", run("kubectl", "create", "token", self.spec["serviceAccountName"]).strip().encode())
            write_file(path / "ca.crt", self.kubelet.authority.certificate)
        return path

    def prepare(self):
        """Creates the network, the volumes and the environment, and returns the container's command."""
        run("ip", "netns", "add", self.network)
        run("ip", "link", "add", self.network, "master", "pods", "up", "type", "veth", "peer", "eth0", "netns", self.network)
        links = f"link set lo up\naddress add {self.ip}/16 dev eth0\nlink set eth0 up\n"
        run("ip", "-netns", self.network, "-batch", "-", input=links)
        self.kubelet.connect(self)

        self.environment = {"PATH": "/opt/bin:/usr/bin", "HOME": "/var/lib/rutile", "TMPDIR": "/var/lib/rutile/tmp"}
        for source in self.container.get("envFrom", []):
            self.environment |= {name: value.decode() for name, value in secret(source["secretRef"]["name"]).items()}
        for entry in self.container.get("env", []):
            source = entry.get("valueFrom")
            self.environment[entry["name"]] = self.field(source["fieldRef"]["fieldPath"]) if source else entry["value"]

        mounts = list(self.kubelet.image)
        volumes = {volume["name"]: self.prepare_volume(volume) for volume in self.spec["volumes"]}
        for mount in self.container["volumeMounts"]:
            mounts += ["--ro-bind" if mount.get("readOnly") else "--bind", volumes[mount["name"]], mount["mountPath"]]
        words = self.container.get("command", self.kubelet.entry_point) + self.container.get("args", [])
        words = [re.sub(r"\$\((\w+)\)", lambda name: self.environment.get(name[1], name[0]), word) for word in words]
        sandbox = [shutil.which("bwrap"), "--unshare-pid", "--as-pid-1", *mounts, "--remount-ro", "/"]
        sandbox += ["--chdir", "/var/lib/rutile"]
        return ["nsenter", f"--net=/run/netns/{self.network}", *sandbox, *self.as_user(), *words]

    def as_user(self):
        context = self.spec["securityContext"]
        ids = [f"--reuid={context['runAsUser']}", f"--regid={context['runAsGroup']}", f"--groups={context['fsGroup']}"]
        return ["setpriv", *ids, "--no-new-privs", "--bounding-set=-all", "--inh-caps=-all"]

    def pid(self):
        return int(Path(f"/proc/{self.process.pid}/task/{self.process.pid}/children").read_text())

    def send_signal(self, number):
        # The container may have just exited.
        with suppress(OSError, ValueError):
            os.kill(self.pid(), number)

    def execute(self, *command):
        """Runs a command in the container, like `kubectl exec`."""
        enter = ["nsenter", f"--target={self.pid()}", "--mount", "--net", "--pid", "--root", "--wd", *self.as_user()]
        output = {"text": True, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        return subprocess.run([*enter, *command], env=self.environment, **output)

    def probe(self, name):
        if not (probe := self.container.get(name)):
            return True
        request = probe["httpGet"]
        ports = {port["name"]: port["containerPort"] for port in self.container.get("ports", [])}
        port = ports.get(request["port"], request["port"])
        return answers(f"{request['scheme'].lower()}://{self.ip}:{port}{request['path']}", probe["timeoutSeconds"])

    def report(self, is_started, is_ready, phase="Running"):
        now = datetime.datetime.now(datetime.UTC).strftime("%FT%TZ")
        common = {"restartCount": self.restarts, "image": "rutile", "imageID": ""}
        stopped = common | {"state": {"waiting": {"reason": "CrashLoopBackOff"}}, "started": False, "ready": False}
        running = common | {"state": {"running": {"startedAt": now}}, "started": is_started, "ready": is_ready}
        is_running = self.process.poll() is None
        if self.reported == (is_running, is_started, is_ready, phase):
            return
        status = {
            "phase": phase,
            "podIP": self.ip,
            "conditions": [{"type": "Ready", "status": str(is_ready), "lastTransitionTime": now}],
            # The updater must not mistake a container that a webhook has injected for the node's.
            "containerStatuses": [
                stopped | {"name": "injected"},
                (running if is_running else stopped) | {"name": self.spec["containers"][0]["name"]},
            ],
        }
        api(f"{PODS}/{self.name}/status", {"status": status}, "PATCH")
        self.reported = (is_running, is_started, is_ready, phase)
        self.is_started = is_started
        self.is_ready = is_ready

    def run_container(self, command):
        """Runs the container until it exits or the pod is deleted."""
        with open(self.log, "a") as log:
            self.process = subprocess.Popen(command, env=self.environment, stdout=log, stderr=log)
        self.report(False, False)
        while not self.deleted.wait(2) and self.process.poll() is None:
            if not self.skips_probes:
                is_started = self.is_started or self.probe("startupProbe")
                self.report(is_started, is_started and self.probe("readinessProbe"))
        if self.process.poll() is None:
            delay = self.container.get("lifecycle", {}).get("preStop", {}).get("sleep", {}).get("seconds", 0)
            time.sleep(delay)
            self.send_signal(signal.SIGTERM)
            # Instead of killing a container that outlasts its grace period, this fails the check.
            self.process.wait(self.spec["terminationGracePeriodSeconds"] - delay)
        self.report(False, False)

    def run(self):
        api(f"{PODS}/{self.name}/binding", {"metadata": {"name": self.name}, "target": {"name": self.spec["nodeName"]}})
        command = self.prepare()
        while not self.deleted.is_set():
            self.run_container(command)
            if self.process.returncode == 0 and self.spec["restartPolicy"] != "Always":
                self.report(False, False, "Succeeded")
                self.deleted.wait()
            if not self.deleted.wait(10):
                self.restarts += 1
        self.is_gone = True
        run("ip", "link", "delete", self.network)
        options = {"gracePeriodSeconds": 0, "preconditions": {"uid": self.metadata["uid"]}}
        # The API server has already removed a pod that had completed.
        with suppress(urllib.error.HTTPError):
            api(f"{PODS}/{self.name}", options, "DELETE")


def secret(name):
    data = api(f"api/v1/namespaces/{NAMESPACE}/secrets/{name}")["data"]
    return {key: base64.b64decode(value) for key, value in data.items()}


def spawn(task):
    """Runs a task in the background, and returns its thread. Its failure ends the check."""

    def run_or_exit():
        try:
            task()
        except Exception:
            traceback.print_exc()
            os._exit(1)

    thread = threading.Thread(target=run_or_exit, daemon=True)
    thread.start()
    return thread


class Kubelet:
    """Runs all pods of the namespace."""

    def __init__(self, work, authority, executable):
        self.work = work
        self.authority = authority
        self.pods = {}
        self.lock = threading.Lock()
        self.hosts = work / "hosts"
        self.hosts.touch()
        self.hosts.chmod(0o644)
        self.entry_point = json.loads(re.search(r"^ENTRYPOINT (.*)", (REPOSITORY / "Dockerfile").read_text(), re.M)[1])
        self.image = ["--proc", "/proc", "--dev", "/dev"]
        libraries = re.findall(r"=> (/(?!lib|usr)\S+)", run("ldd", executable))
        shared = ["/usr", "/bin", "/lib", "/lib64", "/etc/ssl", "/etc/ld.so.cache", "/etc/nsswitch.conf", *libraries]
        files = {path: path for path in shared} | {"/etc/hosts": self.hosts, "/opt/bin/rutile": executable}
        for target, source in files.items():
            self.image += ["--perms", "0755", "--dir", Path(target).parent, "--ro-bind-try", source, target]
        for directory in ["/etc/rutile", "/var/lib", "/var/run/secrets/kubernetes.io"]:
            self.image += ["--perms", "0755", "--dir", directory]
        self.stopping = threading.Event()
        self.thread = spawn(self.run)

    def stop(self):
        """Returns once the kubelet no longer writes to the working directory. The pods must have stopped."""
        self.stopping.set()
        self.thread.join()

    def live_pods(self):
        return [pod for pod in list(self.pods.values()) if not pod.is_gone]

    def run(self):
        numbers = itertools.count(1)
        while not self.stopping.is_set():
            manifests = {manifest["metadata"]["uid"]: manifest for manifest in api(PODS)["items"]}
            for uid, manifest in manifests.items():
                if uid not in self.pods:
                    self.pods[uid] = Pod(self, manifest, next(numbers))
                    spawn(self.pods[uid].run)
            for uid, pod in self.pods.items():
                if uid not in manifests or "deletionTimestamp" in manifests[uid]["metadata"]:
                    pod.deleted.set()
            self.publish_names()
            time.sleep(1)

    def publish_names(self):
        lines = ["127.0.0.1 localhost", f"{HOST_IP} kubernetes.default.svc"]
        for service in api(f"api/v1/namespaces/{NAMESPACE}/services")["items"]:
            spec = service["spec"]
            domain = f"{service['metadata']['name']}.{NAMESPACE}.svc"
            pods = [pod for pod in self.live_pods() if selects({"matchLabels": spec["selector"]}, pod.metadata["labels"])]
            if not spec.get("publishNotReadyAddresses"):
                pods = [pod for pod in pods if pod.is_ready and not pod.deleted.is_set()]
            lines += [f"{pod.ip} {domain}" for pod in pods[:1]]
            if spec["clusterIP"] == "None":
                named = [pod for pod in pods if pod.spec.get("subdomain") == service["metadata"]["name"]]
                lines += [f"{pod.ip} {pod.spec['hostname']}.{domain}" for pod in named]
        # The containers have mounted this very file, so it is overwritten with one write.
        with open(self.hosts, "r+") as file:
            file.write("\n".join(lines).ljust(4000) + "\n")

    def connect(self, new):
        """Applies the network policies between a new pod and each of the others."""
        policies = api(f"apis/networking.k8s.io/v1/namespaces/{NAMESPACE}/networkpolicies")["items"]
        with self.lock:
            chain = "add table ip pod\nadd chain ip pod input { type filter hook input priority 0; }\n"
            run("ip", "netns", "exec", new.network, "nft", "--file", "/dev/stdin", input=chain)
            for other in [pod for pod in self.live_pods() if pod.is_connected]:
                for source, target in [(new, other), (other, new)]:
                    labels = source.metadata["labels"], target.metadata["labels"]
                    closed = [port for port in PORTS if not admits(policies, *labels, port)]
                    rules = [f"add rule ip pod input ip saddr {source.ip} tcp dport {port} drop\n" for port in closed]
                    run("ip", "netns", "exec", target.network, "nft", "--file", "/dev/stdin", input="".join(rules))
            new.is_connected = True
