"""What CoreDNS and svcnet's DNS answer with the same entries of k3s's ConfigMap `coredns-custom`."""

import time
from collections import Counter
from random import Random

from .. import svcnet
from ..both import Both
from ..case import Case, Comparisons, Step
from ..difference import Difference
from ..kubernetes import NAMESPACE
from ..pace import slowness
from ..programs import Failure, listening
from ..questions import Question
from ..resolver import Resolver
from .dns import TIMEOUT, compare, start_servers

PORT = 5354
# k3s imports the keys at these places.
COREFILE = """\
. {{
  kubernetes cluster.local in-addr.arpa ip6.arpa {{
    kubeconfig {kubeconfig} admin
    fallthrough in-addr.arpa ip6.arpa
  }}
  forward . 127.0.0.1:5300
  {override}
}}
{server}
"""
CONFIG_MAPS = "/api/v1/namespaces/kube-system/configmaps"
SERVICE = "kubernetes.default.svc.cluster.local"
ZONES = ("home.test", "lab.home.test", "example.com")
HOSTS = ("nas", "www", "kubernetes", "ip-7", "a.b")
NAMES = tuple(f"{host}.{zone}" for zone in ZONES for host in HOSTS)
QUESTIONS = [
    *(Question("a name", f"{name}.", kind) for name in (*NAMES, *ZONES) for kind in ("A", "AAAA", "TXT")),
    *(Question("an address", f"{number}.1.168.192.in-addr.arpa.", "PTR") for number in range(1, 4)),
    Question("a Service", f"{SERVICE}.", "A"),
]


class Entries:
    name = "entries"

    def __init__(self, both: Both) -> None:
        self.both = both
        start_servers(both)
        self.resolvers = (Resolver(NAMESPACE, "127.0.0.1", PORT), Resolver("svcnet-node", svcnet.DNS, 53))

    def case(self, seed: str) -> Case:
        random = Random(seed)
        steps = [Step("override", text) for text in directives(random, is_default=True)]
        for zone in random.sample(ZONES, random.randrange(3)):
            lines = directives(random, is_default=False) + random.choice(([], ["forward . 127.0.0.1:5300"]))
            steps.append(Step("server", "\n".join((f"{zone} {{", "errors", *lines, "}"))))
        return tuple(steps)

    def play(self, case: Case, counts: Counter[str]) -> Comparisons:
        override, server = ("\n".join(step.target for step in case if step.action == kind) for kind in ("override", "server"))
        data = {"a.override": override, "a.server": server}
        client, programs = self.both.svcnet.client, self.both.programs
        created = client.ask("POST", CONFIG_MAPS, {"metadata": {"name": "coredns-custom"}, "data": data})
        if not created.accepted:
            raise Failure(f"cannot create coredns-custom: {created}")

        corefile = self.both.kubernetes.files / "Corefile-entries"
        corefile.write_text(COREFILE.format(kubeconfig=self.both.kubernetes.kubeconfig, override=override, server=server))
        programs.start("coredns-entries", NAMESPACE, programs.kubernetes / "coredns", "-conf", str(corefile), f"-dns.port={PORT}")
        try:
            programs.until("coredns-entries", "CoreDNS listens", lambda: listening(NAMESPACE, PORT))
            counts["questions"] += len(QUESTIONS)
            yield self.compare()
        finally:
            coredns = programs.running.pop("coredns-entries")
            coredns.kill()
            coredns.wait()
            client.ask("DELETE", f"{CONFIG_MAPS}/coredns-custom")

    def compare(self) -> list[Difference]:
        end = time.monotonic() + TIMEOUT * slowness()
        while True:
            found: list[Difference] = []
            missing: set[str] = set()
            for question, *answers in zip(QUESTIONS, *[resolver.ask(QUESTIONS) for resolver in self.resolvers], strict=True):
                coredns, own = ({"code": answer["code"], "records": answer.get("answer", [])} for answer in answers)
                if question.type == "A" and coredns["code"] == "NXDOMAIN":
                    missing.add(question.name)
                found += compare(question, missing, coredns, own)
            if self.both.table.explains(self.name, found) or time.monotonic() > end:
                return found
            # svcnet may not have seen the ConfigMap yet.
            time.sleep(0.2)


def directives(random: Random, *, is_default: bool) -> list[str]:
    """CoreDNS allows one `hosts` in a block."""
    lines = [random.choice((rewrite, template))(random) for _ in range(random.randrange(4))]
    return [*lines, hosts(random, is_default=is_default)] if random.random() < 0.6 else lines


def hosts(random: Random, *, is_default: bool) -> str:
    addresses = ("192.168.1.1", "192.168.1.2", "fd00::1")
    lines = [f"{address} {' '.join(random.sample(NAMES, 3))}" for address in addresses]
    # Without it, CoreDNS's default block would no longer answer for the cluster.
    falls_through = is_default or random.random() < 0.5
    return "\n".join(("hosts {", *lines, "fallthrough" if falls_through else "", "}"))


def rewrite(random: Random) -> str:
    zone, other = random.sample(ZONES, 2)
    rule = random.choice(
        (
            f"{random.choice(NAMES)} {random.choice((SERVICE, *NAMES))}",
            f"suffix .{zone}. .{random.choice((other, 'default.svc.cluster.local'))}. answer auto",
            "prefix nas. www. answer auto",
            "substring ip-7 nas answer auto",
            rf"regex ^([a-z]+)\.{zone}\.$ {{1}}.{other}. answer auto",
        )
    )
    return f"rewrite {random.choice(('', 'stop ', 'continue '))}name {rule}"


def template(random: Random) -> str:
    """Each pattern falls through, because CoreDNS otherwise sends no response for names that do not match."""
    zone = random.choice(ZONES)
    kind, *lines = random.choice(
        (
            ("A", 'answer "{{ .Name }} 60 IN A 192.168.1.9"'),
            ("A", "match ^ip-(?P<n>[0-9]+)[.]", 'answer "{{ .Name }} 60 IN A 10.9.0.{{ .Group.n }}"', "fallthrough"),
            ("AAAA", "match ^(nas|www)[.]", 'answer "{{ .Name }} 60 IN AAAA fd00::9"', "fallthrough"),
            ("AAAA", "rcode NOERROR"),
            ("ANY", "match ^a[.]", "rcode NXDOMAIN", "fallthrough"),
            ("A", "match ^nas[.]", f'answer "{{{{ .Name }}}} 60 IN CNAME {SERVICE}."', "fallthrough"),
        )
    )
    return "\n".join((f"template IN {kind} {zone} {{", *lines, "}"))
