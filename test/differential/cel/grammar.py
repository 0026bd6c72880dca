"""The literals and operations of CEL with Kubernetes' libraries, by the type of their result.

In a template, `$int` is any expression of that type, and `$bool:x=int` one in which the variable `x` is bound.
Go iterates over maps in random order, so no template exposes the order of a map.
The templates also avoid the defects of Kubernetes that test/conformance/suites/README.md lists.
"""


def quoted(*texts: str) -> tuple[str, ...]:
    return tuple(f"'{text}'" for text in texts)


def each(template: str, *words: str) -> tuple[str, ...]:
    """The template with each word in the place of `@`."""
    return tuple(template.replace("@", word) for word in words)


# The arguments of functions that parse text. Some of each are invalid.
TEXTS: dict[str, tuple[str, ...]] = {
    "regex": (
        *quoted("", "a", "^a.*b$", "[a-c]+", "(?i)AB", "a|", "b*", "(a)(b)?", "[^,]+", "[[:alpha:]]", ".", "a{2,}?"),
        *quoted("(", "[b-a]", "a**", "(?=a)", "a{1001}", "(?P<n>a)", "(?s).$", "(?m)^b"),
        *each("r'@'", r"\d+", r"\w+", r"\s", r"\bb", r"\pL", r"\p{Greek}", r"\1", r"\x61", r"a\z", r"\Q.\E"),
    ),
    "int_text": quoted("1", "-7", "+3", "007", "0x10", " 1", "", "1.0", "1_0", "9223372036854775808"),
    "double_text": quoted("1.5", "-0", "1e3", ".5", "5.", "NaN", "inf", "-Infinity", "1e999", "0x1p-2", "1_0", "", "a"),
    "bool_text": quoted("true", "false", "True", "FALSE", "t", "0", "tRue", "yes"),
    "duration_text": quoted(
        *("1s", "90m", "-1.5h", "0", "1h2m3s4ms", "1us", "1µs", "1ns", ".5s", "+2m", "2562047h", "2562048h"),
        *("1d", "1", ""),
    ),
    "timestamp_text": quoted(
        *("2001-02-03T04:05:06Z", "2024-02-29T23:59:59.999999999Z", "1969-12-31T23:59:59.5Z"),
        *("2020-12-31T23:30:00-02:00", "2020-06-01T00:00:00+05:45", "0001-01-01T00:00:00Z", "9999-12-31T23:59:59Z"),
        *("2023-02-29T00:00:00Z", "2001-02-03", "2001-02-03t04:05:06z"),
    ),
    "zone": quoted("UTC", "+02:00", "-08:30", "-00:30", "02:00", "", "+24:00", "Nowhere/Town"),
    "quantity_text": quoted(
        *("1", "0", "-1", "100m", "1.5", "1Ki", "1.5Gi", "1k", "1e3", "1E", "8Ei", "1n", "0.1n", "+5M", ".5", "1000m"),
        *("9223372036854775807", "9223372036854775808", "1e-2", "1K", "1 ", "", "Mi"),
    ),
    "ip_text": quoted(
        *("10.0.0.1", "127.0.0.1", "0.0.0.0", "169.254.1.1", "224.0.0.1", "255.255.255.255", "::", "::1", "fe80::1"),
        *("ff02::1", "2001:db8::1", "2001:DB8:0::1", "::ffff:1.2.3.4", "fe80::1%a", "010.0.0.1", "1.2.3", ""),
    ),
    "cidr_text": quoted(
        *("10.0.0.0/8", "10.0.0.1/8", "10.0.0.0/24", "0.0.0.0/0", "10.0.0.1/32", "::/0", "2001:db8::/32", "fe80::1/64"),
        *("10.0.0.0/33", "10.0.0.0/08", "10.0.0.0", "::ffff:1.2.3.4/120"),
    ),
    "url_text": quoted(
        *("https://example.com", "https://u:p@example.com:8443/a/b?k=1&k=2&l#f", "/a b", "/a%2Fb?x=%20+y", "a/b", ""),
        *("http://[::1]:80/", "HTTP://Example.com:/é", "mailto:a@example.com", "//example.com/a", "https://a b/", "*"),
        *("https://example.com/%zz", "https://example.com:x", "https://example.com?a=1;b=2", "file:///a"),
    ),
    "semver_text": quoted(
        *("1.2.3", "1.10.0", "0.0.0", "1.2.3-alpha", "1.2.3-alpha.1", "1.2.3-1", "1.2.3+build", "v1.2.3", "1.2", "1"),
        *("01.2.3", "1.2.3-01", "1.2.3-", "1.2-a", ""),
    ),
    "name_text": quoted(
        *("a", "a-", "A", "a.b", "1a", "a_b", "a/b", "a/b/c", "/a", "", "a" * 64, "YQ==", "2001-02-03", "https://a/b"),
        *("2001-02-03T04:05:06Z", "123e4567-e89b-12d3-a456-426614174000"),
    ),
}
FORMATS = (
    *("dns1123Label", "dns1123Subdomain", "dns1035Label", "qualifiedName", "dns1123LabelPrefix", "labelValue"),
    *("dns1123SubdomainPrefix", "dns1035LabelPrefix", "uri", "uuid", "byte", "date", "datetime"),
)

LITERALS: dict[str, tuple[str, ...]] = TEXTS | {
    "bool": ("true", "false"),
    "index": ("0", "0", "1", "1", "2", "3", "-1", "9"),
    "int": ("0", "1", "2", "3", "7", "-1", "-5", "0x1F", "1000000", "9223372036854775807", "-9223372036854775808"),
    "uint": ("0u", "1u", "2u", "10U", "9223372036854775808u", "18446744073709551615u"),
    "double": ("0.0", "-0.0", "1.0", "2.5", "-1.5", ".1", "1e6", "1e21", "1e-7", "1e308", "9223372036854775808.0"),
    "string": (
        *quoted("", "a", "b", "ab", "a,b,,c", " Ab ", "aaa", "héé", "日本", "a1b22", r"a\nb", r"\u00e9\t", r"\"\\"),
        *('"it\'s"', "'''a'b'''", r"r'\d'", r"'\U0001F600'", r"'\101\x41'"),
    ),
    "bytes": ("b''", "b'a'", "b'ab'", "b'é'", r"b'\xff'", r"b'\000'"),
    "duration": each("duration('@')", "0s", "1s", "-90m", "1.5s", "100h"),
    "timestamp": each("timestamp('@')", "2001-02-03T04:05:06Z", "2024-12-31T23:59:59.25Z", "2020-06-01T00:30:00+02:00"),
    "ints": ("[1]", "[1, 2, 3]", "[3, 1, 3]", "[0, -1,]", "[1].filter(e, false)"),
    "doubles": ("[1.5]", "[2.0, 0.5]"),
    "strings": ("['a']", "['b', 'a', 'b']", "['', 'ab']", "['a'].filter(e, false)"),
    "int_map": ("{'a': 1}", "{'a': 1, 'b': 2}"),
    "string_map": ("{'a': 'b'}", "{'a': '', 'ab': 'a'}"),
    "optional_int": ("optional.of(1)", "optional.ofNonZeroValue(0)"),
    "optional_string": ("optional.of('a')", "optional.ofNonZeroValue('')"),
    "quantity": each("quantity('@')", "1", "500m", "1Gi", "-2k"),
    "ip": each("ip('@')", "10.0.0.1", "2001:db8::1"),
    "cidr": each("cidr('@')", "10.0.0.0/8", "2001:db8::1/32"),
    "url": ("url('https://example.com:1/a?b=c')",),
    "semver": each("semver('@')", "1.2.3", "1.2.3-rc.1"),
    "dyn": ("dyn(1)", "dyn(1u)", "dyn(1.0)", "dyn('a')", "dyn(null)", "dyn([1])", "dyn({'a': 1})", "dyn(true)"),
}

ORDERED = ("int", "uint", "double", "string", "bytes", "bool", "duration", "timestamp")
EQUATABLE = (*ORDERED, "ints", "strings", "int_map", "optional_int", "ip", "cidr", "url", "semver", "dyn")
ORDERS = ("<", "<=", ">", ">=")
TIME_FIELDS = ("getHours", "getMinutes", "getSeconds", "getMilliseconds")
DATE_FIELDS = ("getFullYear", "getMonth", "getDayOfYear", "getDayOfMonth", "getDate", "getDayOfWeek", *TIME_FIELDS)
IP_CLASSES = ("isUnspecified", "isLoopback", "isLinkLocalMulticast", "isLinkLocalUnicast", "isGlobalUnicast")

# By type, groups of templates. Each group is equally likely.
OPERATIONS: dict[str, tuple[tuple[str, ...], ...]] = {
    "bool": (
        ("($bool && $bool)", "($bool || $bool)", "(!$bool)", "($bool || $bool && $bool)"),
        (*each("($@ == $@)", *EQUATABLE), *each("($@ != $@)", *EQUATABLE)),
        tuple(f"(${kind} {order} ${kind})" for kind in (*ORDERED, "dyn") for order in ORDERS),
        (*each("($int @ $double)", *ORDERS), *each("($uint @ $int)", *ORDERS), *each("($double @ $uint)", *ORDERS)),
        ("($int in $ints)", "($string in $strings)", "($string in $int_map)", "($dyn in $dyn)", "($dyn in $doubles)"),
        ("has($int_map.a)", "has($dyn.a)", "$optional_int.hasValue()", "bool($bool_text)", "($dyn == null)"),
        each("(type($dyn) == @)", "int", "string", "list", "map", "null_type", "type($dyn)"),
        each("$string.@($string)", "contains", "startsWith", "endsWith"),
        ("$string.matches($regex)", "matches([$string][0], $regex)"),
        each("$ints.@(x, $bool:x=int)", "all", "exists", "exists_one"),
        each("$strings.@(i, s, $bool:i=int:s=string)", "all", "exists", "existsOne"),
        ("$int_map.exists(k, k == $string)", "$int_map.all(k, v, v > $int)", "$string_map.existsOne(k, v, k < v)"),
        (*each("$@.isSorted()", "ints", "strings", "doubles"), "[$duration, $duration].isSorted()"),
        (*each("sets.@($ints, $ints)", "contains", "equivalent", "intersects"), "sets.contains([$dyn], [$dyn])"),
        ("isURL($url_text)", "isQuantity($quantity_text)", "isSemver($semver_text)", "isSemver($semver_text, true)"),
        ("isIP($ip_text)", "isCIDR($cidr_text)", "ip.isCanonical($ip_text)", *each("$ip.@()", *IP_CLASSES)),
        (*each("$cidr.containsIP(@)", "$ip", "string($ip)"), *each("$cidr.containsCIDR(@)", "$cidr", "$cidr_text")),
        (*each("$@.isLessThan($@)", "quantity", "semver"), *each("$@.isGreaterThan($@)", "quantity", "semver")),
        ("$quantity.isInteger()", "($quantity == quantity($quantity_text))", "format.named($string).hasValue()"),
    ),
    "int": (
        (*each("($int @ $int)", *"+-*/%"), "(-$int)", "($int - $int * $int)"),
        (*each("int($@)", "uint", "double", "int_text", "timestamp", "duration", "dyn"),),
        (*each("size($@)", "string", "bytes", "ints", "int_map", "dyn"), "$string.size()", "$strings.size()"),
        ("$ints[$index]", "$int_map[$string]", "$int_map.a", "$optional_int.value()", "$optional_int.orValue($int)"),
        (*each("$ints.@()", "sum", "min", "max"), "$ints.indexOf($int)", "$strings.lastIndexOf($string)"),
        each("$string.@", *each("indexOf($string@)", "", ", $index"), *each("lastIndexOf($string@)", "", ", $index")),
        (*each("$timestamp.@()", *DATE_FIELDS), *each("$timestamp.@($zone)", *DATE_FIELDS)),
        each("$duration.@()", *TIME_FIELDS),
        ("$quantity.asInteger()", "sign($quantity)", *each("$@.compareTo($@)", "quantity", "semver")),
        ("$ip.family()", "$cidr.prefixLength()", *each("$semver.@()", "major", "minor", "patch")),
    ),
    "uint": (each("($uint @ $uint)", *"+-*/%"), each("uint($@)", "int", "double", "int_text", "dyn")),
    "double": (
        (*each("($double @ $double)", *"+-*/"), "(-$double)"),
        each("double($@)", "int", "uint", "double_text", "dyn"),
        (*each("$doubles.@()", "sum", "min", "max"), "$quantity.asApproximateFloat()"),
    ),
    "string": (
        ("($string + $string)", "$strings[$index]", "$string_map[$string]", "$optional_string.orValue($string)"),
        each("string($@)", *ORDERED, "ip", "cidr", "dyn"),
        (*each("$string.@()", "lowerAscii", "upperAscii", "trim"), "strings.quote($string)"),
        each("$string.@", "charAt($index)", "substring($index)", "substring($index, $index)"),
        ("$string.replace($string, $string)", "$string.replace($string, $string, $index)", "$string.find($regex)"),
        ("$strings.join()", "$strings.join($string)", "$strings.min()", "$strings.max()"),
        each("'%s'.format([$@])", *ORDERED, "ints", "doubles", "strings", "int_map", "dyn"),
        (
            *each("'%@'.format([$int])", *"dxXob"),
            *each("'%@'.format([$double])", "f", ".0f", ".2f", "e", ".1e"),
            *each("'%@'.format([$dyn])", *"dxbf"),
            *("'%x %X'.format([$string, $bytes])", "'%d%%'.format([$uint])", "$string.format([$int])"),
        ),
        each("$url.@()", "getScheme", "getHost", "getHostname", "getPort", "getEscapedPath"),
    ),
    "bytes": (("($bytes + $bytes)", "bytes($string)"),),
    "duration": (
        ("duration($duration_text)",),
        (*each("($duration @ $duration)", *"+-"), "($timestamp - $timestamp)", "[$duration, $duration].sum()"),
    ),
    "timestamp": (
        ("timestamp($timestamp_text)", "timestamp($int)"),
        (*each("($timestamp @ $duration)", *"+-"), "($duration + $timestamp)", "[$timestamp, $timestamp].max()"),
    ),
    "ints": (
        ("[$int, $int]", "($ints + $ints)", "[?$optional_int, $int]", "optional.unwrap([$optional_int])"),
        ("$ints.map(x, $int:x=int)", "$ints.filter(x, $bool:x=int)", "$strings.map(s, $bool:s=string, $int:s=string)"),
        ("$ints.transformList(i, x, $int:i=int:x=int)", "$ints.transformList(i, x, $bool:i=int, $int:x=int)"),
    ),
    "doubles": (("[$double, $double]", "($doubles + $doubles)", "$ints.map(x, $double:x=int)"),),
    "strings": (
        ("[$string, $string]", "($strings + $strings)", "$strings.filter(s, $bool:s=string)"),
        ("$ints.map(x, $string:x=int)", "[$optional_string, $optional_string].unwrapOpt()"),
        each("$string.@", "split($string)", "split($string, $index)", "findAll($regex)", "findAll($regex, $index)"),
        (*each("format.@().validate($name_text).orValue([])", *FORMATS), "$url.getQuery()[?'k'].orValue([])"),
    ),
    "int_map": (
        ("{$string: $int}", "{$string: $int, $string: $int}", "{?'a': $optional_int, 'b': $int}"),
        ("$int_map.transformMap(k, v, v + 1)", "$string_map.transformMap(k, v, k != 'a', size(v))"),
        ("$strings.transformMapEntry(i, s, {s: i})",),
    ),
    "string_map": (("{$string: $string}", "$int_map.transformMap(k, v, k)"),),
    "optional_int": (
        ("optional.of($int)", "optional.ofNonZeroValue($int)", "$optional_int.or($optional_int)"),
        ("$ints[?$index]", "$int_map[?$string]", "$int_map.?b", "$ints.first()", "$ints.last()"),
        ("$optional_string.optMap(s, $int:s=string)", "$optional_int.optFlatMap(x, $optional_int:x=int)"),
    ),
    "optional_string": (("optional.ofNonZeroValue($string)", "$strings[?$index]", "$string_map.?a"),),
    "quantity": (
        ("quantity($quantity_text)",),
        each("$quantity.@", "add($int)", "add($quantity)", "sub($index)", "sub($quantity)"),
    ),
    "ip": (("ip($ip_text)", "ip($ip_text)", "$cidr.ip()"),),
    "cidr": (("cidr($cidr_text)", "cidr($cidr_text)", "$cidr.masked()"),),
    "url": (("url($url_text)",),),
    "semver": (("semver($semver_text)", "semver($semver_text, true)"),),
    "dyn": (
        each("dyn($@)", *ORDERED, "ints", "strings", "int_map"),
        (*each("dyn($dyn @ $dyn)", *"+-*/"), "dyn($dyn[$dyn])", "dyn($dyn.a)", "dyn($dyn.?a.orValue($dyn))"),
    ),
}
# The types that `format` prints, and for the others what to print instead.
SHOWN = {kind: "[dyn(@)]" for kind in OPERATIONS} | {
    "double": "@",
    "bytes": "'%x'.format([@])",
    "optional_int": "dyn([?@])",
    "optional_string": "dyn([?@])",
    "quantity": "@.asApproximateFloat()",
    "ip": "string(@)",
    "cidr": "string(@)",
    "url": "[@].map(u, [u.getScheme(), u.getHost(), u.getEscapedPath()])",
    "semver": "[@].map(v, [v.major(), v.minor(), v.patch()])",
}
