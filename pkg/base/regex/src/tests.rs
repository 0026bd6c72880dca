use super::*;
use crate::cached::MemoryBudget;

#[test]
fn patterns_match_as_in_go() {
    for (pattern, text, is_match) in [
        (r"^\d+$", "12", true),
        (r"\d", "٣", false),
        (r"\w", "é", false),
        (r"^\W$", "é", true),
        (r"\s", "\x0b", false),
        (r"^[\s\S]$", "\u{a0}", true),
        (r"^[^\D]$", "5", true),
        (r"a\b", "aé", true),
        (r"^\Qa.b\E+$", "a.bb", true),
        (r"\Qa.b", "axb", false),
        (r"^{a}x{,3}$", "{a}x{,3}", true),
        (r"^a{2,3}?$", "aaa", true),
        (r"^[[a]$", "[", true),
        (r"^[]a]+$", "]a", true),
        (r"^[a&&b~~]+$", "&~", true),
        (r"^[\w-.]+$", "a-.", true),
        (r"^[+--]$", ",", true),
        (r"^[[:alpha:][:^ascii:]]+$", "aé", true),
        (r"^\<\_\/\ \#$", "<_/ #", true),
        (r"^\101\x41\x{41}\0$", "AAA\0", true),
        (r"^\pL\p{Greek}\p{^Lu}\PN$", "aαbc", true),
        (r"(?i)^abc(?-i:d)$", "ABCd", true),
        (r"(?P<a>x)(?<b>y)(|z)", "xy", true),
        (r"^*a$", "a", true),
        (r"a$", "a\n", false),
        (r"^\p{L}{1,200}$", "é", true),
        (r"^[^\p{L}\P{Greek}]$", "α", false),
        (r"^\p{Letter}\p{Zl}\P{Cs}$", "é\u{2028}a", true),
        (r"(?i)^k\p{Lu}$", "\u{212a}é", true),
        (r"(?i)[^k]|\W", "\u{212a}", false),
        (r"(?m)^b$", "a\nb\nc", true),
        (r"a.b", "a\nb", false),
        (r"(?s)a.b", "a\nb", true),
    ] {
        assert_eq!(
            Pattern::new(pattern).unwrap().is_match(text),
            is_match,
            "{pattern}"
        );
    }
}

#[test]
fn errors_are_those_of_go() {
    for (pattern, expected) in [
        ("(a", "missing closing ): `(a`"),
        ("a)", "unexpected ): `a)`"),
        ("x[a", "missing closing ]: `[a`"),
        ("*a", "missing argument to repetition operator: `*`"),
        ("a**", "invalid nested repetition operator: `**`"),
        ("a{1001}", "invalid repeat count: `{1001}`"),
        ("(a{100}){100}", "invalid repeat count: `{100}`"),
        ("[z-a]", "invalid character class range: `z-a`"),
        ("(?=a)", "invalid or unsupported Perl syntax: `(?=`"),
        ("(?x)a", "invalid or unsupported Perl syntax: `(?x`"),
        (r"(a)\1", r"invalid escape sequence: `\1`"),
        (r"\u0041", r"invalid escape sequence: `\u`"),
        (r"\p{Nope}", r"invalid character class range: `\p{Nope}`"),
        ("a\\", "trailing backslash at end of expression: ``"),
    ] {
        assert_eq!(
            Pattern::new(pattern).unwrap_err(),
            format!("error parsing regexp: {expected}")
        );
    }
}

fn find_all<'t>(pattern: &str, text: &'t str) -> Vec<&'t str> {
    let mut found = Vec::new();
    let pattern = Pattern::new(pattern).unwrap();
    let result = pattern.find_each(text, &mut Steps::new(usize::MAX), |range| {
        found.push(&text[range]);
        true
    });
    assert_eq!(result, Ok(()));
    found
}

#[test]
fn the_leftmost_preferred_match_is_found() {
    assert_eq!(find_all("a|ab", "abab"), ["a", "a"]);
    assert_eq!(find_all("a{2,3}", "aaaaaa a"), ["aaa", "aaa"]);
    assert_eq!(find_all("(?U)a+", "aa"), ["a", "a"]);
    assert_eq!(find_all("a*", "éaab"), ["", "aa", ""]);
    assert_eq!(find_all("(|a)*", "aa"), ["", "", ""]);
    assert_eq!(find_all(r"^a|\bb", "aab b"), ["a", "b"]);
}

#[test]
fn groups_have_their_last_match() {
    let regex = Regex::new(r"(?P<label>[\w-]{1,63}\.)+(x)?(test)").unwrap();
    let captures = regex.captures("*.a-b.c.test.").unwrap();
    assert_eq!(captures.groups(), ["a-b.c.test", "c.", "", "test"]);
    assert_eq!(captures.named("label"), Some("c."));
    assert_eq!(captures.named(""), None);
    assert!(regex.captures("test").is_none());

    let regex = Regex::new("(a*?)*?$").unwrap();
    assert_eq!(regex.captures("baa").unwrap().groups(), ["aa", "aa"]);
}

#[test]
fn repeated_unicode_classes_are_small() {
    let regex = Regex::new(r"^[\p{L}\p{N}]{1,1000}$").unwrap();
    assert!(regex.bytes() < 25_000, "{}", regex.bytes());
    assert!(regex.captures(&"é٣".repeat(500)).is_some());
    assert!(regex.captures(&"é".repeat(1001)).is_none());
}

fn nested_groups(depth: usize) -> String {
    format!("{}a*{}", "(b|".repeat(depth), ")*".repeat(depth))
}

#[test]
fn size_and_nesting_are_limited() {
    assert!(Pattern::new(&nested_groups(100)).unwrap().is_match("a"));

    for (pattern, expected) in [
        (nested_groups(101), "nests too deeply"),
        (format!("a{}", "*(?i)".repeat(20_000)), "nests too deeply"),
        ("a{1000}".repeat(401), "too large"),
        (format!("(?:{}){{1000}}", "(?:)".repeat(401)), "too large"),
        ("a".repeat(200_000), "too large"),
    ] {
        let error = Pattern::new(&pattern).unwrap_err();
        assert!(error.contains(expected), "{error:.80}");
    }
}

#[test]
fn a_search_stops_at_its_limit() {
    let pattern = Pattern::new("[ab]{1000}[cd]").unwrap();
    let mut steps = Steps::new(100_000);

    assert_eq!(
        pattern.is_match_within(&"a".repeat(1 << 20), &mut steps),
        Err(OutOfSteps)
    );
    assert!(steps.taken() < 102_000);
}

#[test]
fn a_pattern_beyond_the_allowance_still_matches() {
    static EXHAUSTED: MemoryBudget = MemoryBudget::new(0);
    let (compiled, _) = Pattern::compile_within(r"^\pL{2,200}$", &EXHAUSTED);
    let pattern = compiled.unwrap();

    assert!(pattern.is_match("éa"));
    assert!(!pattern.is_match("é"));
}

#[test]
fn patterns_are_translated_for_bytes() {
    let translated = ByteSyntax::with_groups(r"^(?P<a>[\d-.]+?)(?i:k|[^/])").unwrap();
    assert_eq!(
        translated.text,
        r"^(?P<a>(?:[\x2d-\x2e\x30-\x39]){1,}?)(?:[\x4b-\x4b\x6b-\x6b]|[\x00-\x2e\x30-\xff])"
    );
    assert!(!translated.is_lossy);

    let translated = ByteSyntax::without_groups(r"(\p{Lu})é").unwrap();
    assert_eq!(translated.text, r"[\x41-\x5a][^\x00-\xff]");
    assert!(translated.is_lossy);
}
