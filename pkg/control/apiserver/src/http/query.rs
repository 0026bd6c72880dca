//! The parameters of a request.

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Query(Vec<(String, String)>);

impl Query {
    pub(crate) fn parse(query: Option<&str>) -> Self {
        let pairs = form_urlencoded::parse(query.unwrap_or_default().as_bytes());
        Self(pairs.into_owned().collect())
    }

    /// The value of a parameter, unless it is missing or empty.
    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        self.first(name).filter(|value| !value.is_empty())
    }

    /// The first value, even if it is empty.
    pub(crate) fn first(&self, name: &str) -> Option<&str> {
        self.all(name).next()
    }

    pub(crate) fn all(&self, name: &str) -> impl Iterator<Item = &str> {
        self.0
            .iter()
            .filter(move |(n, _)| n == name)
            .map(|(_, v)| v.as_str())
    }

    /// Whether the parameter is present, with any value.
    pub(crate) fn has(&self, name: &str) -> bool {
        self.first(name).is_some()
    }

    /// Whether a boolean parameter is set: every value but `false` and `0` sets it, even an empty one
    /// (apimachinery, pkg/runtime/conversion.go).
    pub(crate) fn flag(&self, name: &str) -> bool {
        self.first(name)
            .is_some_and(|value| value != "0" && !value.eq_ignore_ascii_case("false"))
    }

    /// Whether to pretty-print the response. Unlike other parameters, this one is parsed by Go's `ParseBool`.
    pub(crate) fn pretty(&self) -> bool {
        matches!(
            self.get("pretty"),
            Some("1" | "t" | "T" | "true" | "TRUE" | "True")
        )
    }

    pub(super) fn set(&mut self, name: &str, value: &str) {
        self.0.retain(|(n, _)| n != name);
        self.0.push((name.to_string(), value.to_string()));
    }
}

/// The parameters of a query that a Go server sees. It drops those with a semicolon or an invalid escape
/// (`url.ParseQuery`).
pub(crate) fn well_formed_pairs(query: &str) -> Vec<&str> {
    query
        .split('&')
        .filter(|pair| !pair.is_empty() && !pair.contains(';') && has_valid_escapes(pair))
        .collect()
}

fn has_valid_escapes(text: &str) -> bool {
    text.split('%').skip(1).all(|rest| match rest.as_bytes() {
        [high, low, ..] => high.is_ascii_hexdigit() && low.is_ascii_hexdigit(),
        _ => false,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_are_read_as_go_reads_them() {
        for (query, expected) in [
            ("", false),
            ("watch", true),
            ("watch=", true),
            ("watch=yes", true),
            ("watch=1", true),
            ("watch=0", false),
            ("watch=False", false),
        ] {
            assert_eq!(Query::parse(Some(query)).flag("watch"), expected, "{query}");
        }

        assert!(!Query::parse(Some("pretty=yes")).pretty());
    }

    #[test]
    fn empty_parameters_are_absent_and_values_are_decoded() {
        let query = Query::parse(Some("a=&labelSelector=app%3Dx%2Cb+c&watch=1"));

        assert_eq!(query.get("a"), None);
        assert!(query.has("a"));
        assert!(query.flag("watch"));
        assert_eq!(query.get("labelSelector"), Some("app=x,b c"));
    }
}
