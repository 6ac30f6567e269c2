"""restarts.py COMMAND...: runs these commands in turn, 20 in all, while 1,000 connections pass through the agent.

Each command has to restart the agent, whose only endpoint is 127.0.0.1:6443. This program holds both ends of each connection. It
fails if a connection breaks or a byte differs. With BOUNDS=strict it also fails if a pause exceeds 0.5 s.
"""

import itertools
import os
import resource
import socket
import subprocess
import sys
import threading
import time

BLOCK = os.urandom(1_000_003)

resource.setrlimit(resource.RLIMIT_NOFILE, (4096, 4096))
socket.setdefaulttimeout(120)
threading.excepthook = lambda failure: (print(repr(failure.exc_value), flush=True), os._exit(1))


def connect(server):
    client = socket.create_connection(("127.0.0.1", 7445))
    client.sendall(b"?")
    # The other connections are probes.
    while (upstream := server.accept()[0]).recv(1) != b"?":
        upstream.close()
    transfer(upstream, client, b"!")
    return client, upstream


def expect(end, content):
    received = bytearray()
    while len(received) < len(content) and (part := end.recv(len(content) - len(received))):
        received += part
    assert received == content, "the bytes differ"


def transfer(sender, receiver, content):
    sender.sendall(content)
    expect(receiver, content)


def repeat(action, *arguments, pause=0):
    def run():
        while True:
            action(*arguments)
            time.sleep(pause)

    threading.Thread(target=run, daemon=True).start()


def ping(client, upstream):
    begin = time.monotonic()
    transfer(client, upstream, b"ping")
    transfer(upstream, client, b"pong")
    pauses[-1] = max(pauses[-1], time.monotonic() - begin)


def output(command):
    return subprocess.run(command, shell=True, check=True, stdout=subprocess.PIPE, text=True).stdout


with socket.create_server(("127.0.0.1", 6443)) as listener:
    pairs = [connect(listener) for _ in range(1000)]
pauses = [0]
repeat(ping, *pairs.pop(), pause=0.005)
# Large transfers in both directions. Two of them flow, and the others are read only between the restarts.
bulk = [pairs.pop()[::direction] for direction in (1, -1) * 10]
for _, sender in bulk:
    repeat(sender.sendall, BLOCK)
for _ in range(2):
    repeat(expect, bulk.pop()[0], BLOCK, pause=0.05)
ends = [end for pair in pairs for end in pair]
agents, spliced = set(), 0
for number, command in zip(range(20), itertools.cycle(sys.argv[1:])):
    spliced += int(output("curl --silent http://127.0.0.1:7446/metrics | grep ^prismesh_pipes_in_use").split()[1])
    pauses.append(0)
    restart = subprocess.Popen(command, shell=True)
    message = BLOCK[number : number + 100]
    for end in ends:
        end.sendall(message)
    assert restart.wait() == 0
    for end in ends:
        expect(end, message)
    for receiver, _ in bulk * 3:
        expect(receiver, BLOCK)
    agents.add(output("systemctl show --property MainPID prismesh"))
pauses = sorted(pauses[1:])
print(f"   pauses: median {pauses[10]:.2f} s, longest {pauses[-1]:.2f} s; {spliced} pipes were handed over", flush=True)
assert len(agents) == 20 and spliced > 0
assert os.environ.get("BOUNDS") != "strict" or pauses[-1] <= 0.5
os._exit(0)
