"""Asks addresses from a network namespace, many at a time."""

import http.client
import json
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any

from .echo import family
from .namespaces import enter
from .pace import slowness

# Seconds. Both sides are on this machine.
ANSWER_SECONDS = 0.4
TIMEOUT, REFUSED = "no answer", "refused"


@dataclass(frozen=True)
class Question:
    address: str
    port: int
    udp: bool


Answers = frozenset[str]


class Prober:
    """Its threads stay in the namespace."""

    def __init__(self, namespace: str) -> None:
        self.threads = ThreadPoolExecutor(12, initializer=enter, initargs=(f"/run/netns/{namespace}",))

    def ask(self, questions: list[Question], tries: int) -> Iterator[Answers]:
        """All different answers to each question. The threads ask at once, before the caller reads the first answer."""
        return self.threads.map(lambda question: several(question, tries), questions)

    def health(self, address: str, port: int) -> Any:
        """The answer of a health check port."""
        return self.threads.submit(health, address, port).result()


def several(question: Question, tries: int) -> Answers:
    answers: list[str] = []
    for _ in range(tries):
        answers.append(once(question))
        # Two are enough to tell that nobody answers.
        if answers.count(TIMEOUT) >= 2 or answers.count(REFUSED) >= 4:
            break
    return frozenset(answers)


def once(question: Question) -> str:
    kind = socket.SOCK_DGRAM if question.udp else socket.SOCK_STREAM
    with socket.socket(family(question.address), kind) as client:
        client.settimeout(ANSWER_SECONDS * slowness())
        try:
            client.connect((question.address, question.port))
            if question.udp:
                client.send(b"?")
            return client.recv(200).decode() or "closed"
        except TimeoutError:
            return TIMEOUT
        except ConnectionRefusedError:
            return REFUSED
        except OSError as error:
            return str(error.strerror)


def is_endpoint(answer: str) -> bool:
    """Whether an endpoint answered, with two addresses."""
    return "." in answer or ":" in answer


def health(address: str, port: int) -> Any:
    connection = http.client.HTTPConnection(address, port, timeout=2)
    try:
        connection.request("GET", "/")
        response = connection.getresponse()
        weight = response.headers.get("X-Load-Balancing-Endpoint-Weight")
        return {"status": response.status, "weight": weight, "localEndpoints": json.loads(response.read()).get("localEndpoints")}
    except (OSError, ValueError) as error:
        return {"error": type(error).__name__}
    finally:
        connection.close()
