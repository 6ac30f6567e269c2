#!/usr/bin/env python3
"""Measures what real API servers do while etcd is suspended, and after SIGTERM without a shutdown delay.

The simulator's constants come from these measurements (docs/design/SIMULATIONS.md). The script needs Python 3, curl and openssl,
and takes two minutes. Its argument is the built program:

    tests/lab/kubernetes/measure.py target/kubernetes/prismesh-kubernetes
"""

import os, pathlib, signal, ssl, subprocess, sys, tempfile, threading, time
import http.client, socket

PROGRAM = pathlib.Path(sys.argv[1]).resolve()
ETCD, SERVERS, PORT = "127.77.0.1", ["127.77.0.2", "127.77.0.3"], 6443
SUSPENSION = 25.0
WIDGETS = "/apis/demo.prismesh.dev/v1/widgets"


def run(*command):
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)


def create_certificate(subject, *options):
    run("openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-days", "30",
        "-subj", subject, *options)


def create_certificates():
    create_certificate("/CN=ca", "-keyout", "ca.key", "-out", "ca.crt")
    signed = ["-CA", "ca.crt", "-CAkey", "ca.key", "-addext", "basicConstraints=critical,CA:FALSE", "-addext"]
    names = ",".join(f"IP:{ip}" for ip in SERVERS)
    create_certificate("/CN=apiserver", *signed, "extendedKeyUsage=serverAuth", "-addext", f"subjectAltName={names}",
                       "-keyout", "server.key", "-out", "server.crt")
    create_certificate("/O=system:masters/CN=admin", *signed, "extendedKeyUsage=clientAuth",
                       "-keyout", "admin.key", "-out", "admin.crt")


def start(*arguments):
    log = open(f"{arguments[0]}-{arguments[2]}.log", "w")
    return subprocess.Popen([PROGRAM, *arguments], stdout=log, stderr=log)


def start_apiserver(ip):
    return start("apiserver", "--listen", f"{ip}:{PORT}", "--etcd", f"http://{ETCD}:2379", "--tls-cert", "server.crt",
                 "--tls-key", "server.key", "--client-ca", "ca.crt", "--shutdown-delay", "0s")


def connect(ip, timeout):
    tls = ssl.create_default_context(cafile="ca.crt")
    tls.load_cert_chain("admin.crt", "admin.key")
    return http.client.HTTPSConnection(ip, PORT, context=tls, timeout=timeout)


def request(ip, path, timeout=70.0, connection=None, method="GET", body=None):
    """Returns the status, or the name of the error, and the duration in seconds."""
    begin = time.monotonic()
    try:
        connection = connection or connect(ip, timeout)
        connection.request(method, path, body=body, headers={"Content-Type": "application/yaml"} if body else {})
        response = connection.getresponse()
        response.read()
        result = response.status
    except Exception as error:  # every error is a result
        result = type(error).__name__
    return result, time.monotonic() - begin


def wait_until(condition, timeout=60.0):
    """Returns how long it took, or NaN after the timeout."""
    begin = time.monotonic()
    while time.monotonic() - begin < timeout:
        if condition():
            return time.monotonic() - begin
        time.sleep(0.05)
    return float("nan")


def watch(ip, results, timeout=100):
    """Watches over HTTP/2 without any events. Appends curl's exit code, the duration, and the errors and GOAWAY frames."""
    url = f"https://{ip}:{PORT}{WIDGETS}?watch=1"
    begin = time.monotonic()
    curl = subprocess.run(["curl", "-sSNv", "--http2", "-m", str(timeout), "--cacert", "ca.crt", "--cert", "admin.crt",
                           "--key", "admin.key", url], capture_output=True, text=True, stdin=subprocess.DEVNULL)
    lines = [line for line in curl.stderr.splitlines() if "GOAWAY" in line.upper() or line.startswith("curl:")]
    results.append((curl.returncode, time.monotonic() - begin, lines))


def distribution(times):
    times = sorted(times)
    quantile = lambda share: times[min(len(times) - 1, int(share * len(times)))]
    return (f"{len(times)} answers: minimum {times[0]:.2f}, median {quantile(0.5):.2f}, 90% {quantile(0.9):.2f}, "
            f"maximum {times[-1]:.2f} s")


def measure_suspended_etcd(etcd):
    print(f"== etcd is suspended (SIGSTOP) for {SUSPENSION:.0f} s")
    normal = [request(ip, "/readyz")[1] for ip in SERVERS for _ in range(20)]
    print(f"/readyz before: {distribution(normal)}")
    watches, probes, lists, lock = [], [], [], threading.Lock()
    threads = [threading.Thread(target=watch, args=(SERVERS[0], watches, SUSPENSION + 20))]
    threads[0].start()
    time.sleep(1.0)
    os.kill(etcd.pid, signal.SIGSTOP)
    begin = time.monotonic()

    def probe(ip):
        while time.monotonic() - begin < SUSPENSION:
            result, duration = request(ip, "/readyz", 20.0)
            with lock:
                probes.append((result, duration))
            time.sleep(0.5)

    def list_widgets(ip, delay):
        """Lists from etcd after a short delay, else from the API server's cache."""
        time.sleep(delay)
        result = request(ip, WIDGETS if delay < 5 else WIDGETS + "?resourceVersion=0", 70.0)
        with lock:
            lists.append((ip, delay, *result))

    threads += [threading.Thread(target=probe, args=(ip,)) for ip in SERVERS for _ in range(3)]
    threads += [threading.Thread(target=list_widgets, args=(ip, delay)) for ip in SERVERS for delay in (1.0, 6.0)]
    for thread in threads[1:]:
        thread.start()
    time.sleep(SUSPENSION)
    os.kill(etcd.pid, signal.SIGCONT)
    recovery = wait_until(lambda: request(SERVERS[0], "/readyz", 5.0)[0] == 200)
    for thread in threads:
        thread.join()
    for status in sorted({str(result) for result, _ in probes}):
        print(f"/readyz meanwhile, {status}: {distribution([duration for result, duration in probes if str(result) == status])}")
    print(f"/readyz answers 200 again {recovery:.2f} s after etcd is resumed")
    for ip, delay, result, duration in sorted(lists):
        source = "etcd" if delay < 5 else "the cache"
        print(f"list from {source} at {ip}, requested after {delay:.0f} s: {result} after {duration:.1f} s")
    code, duration, lines = watches[0]
    print(f"a watch without events meanwhile: curl exits with {code} after {duration:.1f} s, {lines} (28 is its own time limit)")


def measure_sigterm(process, ip):
    print("== SIGTERM, with a shutdown delay of 0")
    watches = []
    watching = threading.Thread(target=watch, args=(ip, watches))
    watching.start()
    idle = connect(ip, 5.0)
    print(f"an idle connection before: {request(ip, '/readyz', connection=idle)[0]}")
    time.sleep(1.0)
    process.send_signal(signal.SIGTERM)
    begin = time.monotonic()

    def is_refused():
        try:
            socket.create_connection((ip, PORT), 1.0).close()
            return False
        except ConnectionRefusedError:
            return True

    print(f"new connections are refused after {wait_until(is_refused):.2f} s")
    for pause in (0.0, 2.0, 10.0):
        time.sleep(pause)
        result, duration = request(ip, WIDGETS, connection=idle)
        print(f"a request on the idle connection {time.monotonic() - begin:.1f} s after SIGTERM: {result} after {duration:.2f} s")
    watching.join()
    code, duration, lines = watches[0]
    print(f"the watch ended {duration - 1.0:.1f} s after SIGTERM: curl exits with {code}, {lines}")
    process.wait()
    print(f"the process exited {time.monotonic() - begin:.1f} s after SIGTERM, with {process.returncode}")


def main():
    here = pathlib.Path(__file__).resolve().parent
    processes = []
    with tempfile.TemporaryDirectory() as directory:
        os.chdir(directory)
        create_certificates()
        try:
            processes.append(start("etcd", "--listen", f"{ETCD}:2379", "--dir", "data"))
            time.sleep(2.0)
            processes += [start_apiserver(ip) for ip in SERVERS]
            for ip in SERVERS:
                wait_until(lambda: request(ip, "/readyz", 5.0)[0] == 200)
            widget = (here / "widget.yaml").read_bytes()
            request(SERVERS[0], "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", method="POST", body=widget)
            for ip in SERVERS:
                wait_until(lambda: request(ip, WIDGETS, 5.0)[0] == 200)
            measure_suspended_etcd(processes[0])
            measure_sigterm(processes[1], SERVERS[0])
        finally:
            for process in processes:
                process.kill()


main()
