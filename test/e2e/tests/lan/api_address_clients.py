"""Clients of the API address that must all survive a planned stop of its holder.

Usage: ADDRESS TOKEN KIND... Creates the file `connected` when the holder may be stopped, and runs until the
file `stop` exists. Exits with an error if a request has failed.
"""

import http.client
import socket
import ssl
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

ADDRESS, TOKEN, *KINDS = sys.argv[1:]
PATH = "/api/v1/namespaces/default/configmaps"
HEADERS = {"Authorization": f"Bearer {TOKEN}", "Content-Type": "application/json"}
BODY = b'{"metadata": {"generateName": "written-"}}'
TIMEOUT = 60


def connect():
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return http.client.HTTPSConnection(ADDRESS, 6443, timeout=TIMEOUT, context=context)


def expect(connection, status):
    response = connection.getresponse()
    body = response.read()
    assert response.status == status, (response.status, body)


def write(connection):
    connection.request("POST", PATH, BODY, HEADERS)
    expect(connection, 201)


def begin_write():
    connection = connect()
    connection.request("POST", PATH, BODY[:5], {**HEADERS, "Content-Length": str(len(BODY))})
    return connection


def begin_watch():
    connection = connect()
    connection.request("GET", "/api/v1/namespaces?watch=1", headers=HEADERS)
    response = connection.getresponse()
    assert response.status == 200
    return response


# Each kind of client yields once it is connected.


def reconnecting():
    write(connect())
    yield
    while not Path("stop").exists():
        write(connect())
        time.sleep(0.02)
    write(connect())


def keep_alive():
    connection = connect()
    write(connection)
    yield
    while not Path("stop").exists():
        write(connection)
        time.sleep(0.02)


def idle():
    connection = connect()
    write(connection)
    yield
    assert connection.sock.recv(1) == b""


def watch():
    response = begin_watch()
    yield
    response.read()


def watch_http2():
    host = f"[{ADDRESS}]" if ":" in ADDRESS else ADDRESS
    url = f"https://{host}:6443/api/v1/namespaces?watch=1"
    command = ["curl", "-fsSkN", "--http2", f"-m{TIMEOUT}", f"-HAuthorization: Bearer {TOKEN}", url]
    curl = subprocess.Popen(command, stdout=subprocess.PIPE)
    assert curl.stdout.readline()
    yield
    curl.communicate()
    assert curl.returncode == 0


def slow_write():
    connection = begin_write()
    response = begin_watch()
    yield
    # The watch ends when the handover begins.
    response.read()
    time.sleep(1.5)
    connection.send(BODY[5:])
    expect(connection, 201)


def hanging():
    sockets = [begin_write().sock, socket.create_connection((ADDRESS, 6443), TIMEOUT)]
    yield
    for each in sockets:
        assert each.recv(1) == b""


clients = [globals()[kind]() for kind in KINDS]
for client in clients:
    next(client)
with ThreadPoolExecutor(len(clients)) as pool:
    results = [pool.submit(list, client) for client in clients]
    Path("connected").touch()
    for result in results:
        result.result()
