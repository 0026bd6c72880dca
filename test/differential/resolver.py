"""Asks one name server from its network namespace."""

import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import dns.exception
import dns.flags
import dns.message
import dns.query
import dns.rcode
import dns.rdatatype
import dns.rrset

from .namespaces import enter
from .questions import Question

Answer = dict[str, Any]


class Resolver:
    def __init__(self, namespace: str, server: str, port: int) -> None:
        self.server = server
        self.port = port
        self.threads = ThreadPoolExecutor(4, initializer=enter, initargs=(f"/run/netns/{namespace}",))

    def ask(self, questions: list[Question]) -> Iterator[Answer]:
        """The threads ask at once, before the caller reads the first answer."""
        return self.threads.map(self.once, questions)

    def once(self, question: Question) -> Answer:
        query = dns.message.make_query(question.name, question.type, use_edns=True)
        try:
            response, _ = dns.query.udp_with_fallback(query, self.server, port=self.port, timeout=3)
        except dns.exception.Timeout:
            return {"code": "no answer"}
        except dns.query.BadResponse:
            return {"code": "another question"}
        return {
            "code": dns.rcode.to_text(response.rcode()),
            "answer": records(response.answer),
            "authority": records(response.authority),
            "additional": records(response.additional),
            "authoritative": bool(response.flags & dns.flags.AA),
        }


def records(section: list[dns.rrset.RRset]) -> list[str]:
    """Sorted, without what is free: times to live, weights of SRV records, the names and numbers in SOA records."""
    found = (
        f"{rrset.name.to_text().lower()} {dns.rdatatype.to_text(rrset.rdtype)} {data.to_text()}"
        for rrset in section
        for data in rrset
    )
    return sorted(re.sub(r" SRV 0 \d+", " SRV 0", re.sub(r" SOA .*", " SOA", record)) for record in found)
