//! Finds the links in a stream of HTML. The states are a subset of the tokenizer's in the HTML standard,
//! section 13.2.5.
//!
//! Everything but links passes through byte for byte. Only the start of a link is buffered, because only that
//! changes.

use super::links::Links;

/// The attributes that kube-apiserver rewrites, by element.
const LINK_ATTRIBUTES: [(&str, &[&str]); 25] = [
    ("a", &["href"]),
    ("applet", &["codebase"]),
    ("area", &["href"]),
    ("audio", &["src"]),
    ("base", &["href"]),
    ("blockquote", &["cite"]),
    ("body", &["background"]),
    ("button", &["formaction"]),
    ("command", &["icon"]),
    ("del", &["cite"]),
    ("embed", &["src"]),
    ("form", &["action"]),
    ("frame", &["longdesc", "src"]),
    ("head", &["profile"]),
    ("html", &["manifest"]),
    ("iframe", &["longdesc", "src"]),
    ("img", &["longdesc", "src", "usemap"]),
    ("input", &["formaction", "src", "usemap"]),
    ("ins", &["cite"]),
    ("link", &["href"]),
    ("object", &["classid", "codebase", "data", "usemap"]),
    ("q", &["cite"]),
    ("script", &["src"]),
    ("source", &["src"]),
    ("video", &["poster", "src"]),
];
/// Elements whose content is text up to their end tag.
const RAW_TEXT: [&str; 9] = [
    "iframe", "noembed", "noframes", "noscript", "script", "style", "textarea", "title", "xmp",
];
/// Character references that template engines write for a slash.
const SLASHES: [&str; 4] = ["&#47;", "&#x2F;", "&#x2f;", "&sol;"];
/// Maximum bytes kept of a name. Every name in the tables is shorter.
const NAME_MAX: usize = 16;
/// Maximum bytes buffered of a link: enough for a host name and the proxy's path.
const LINK_MAX: usize = 1024;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Text,
    TagOpen,
    TagName,
    BeforeAttribute,
    AttributeName,
    AfterAttributeName,
    BeforeValue,
    /// In an attribute's value, with its quotation mark.
    Value(Option<u8>),
    /// After `<!` and this many dashes.
    Declaration(usize),
    /// In a comment, after this many dashes in a row.
    Comment(usize),
    /// In an end tag, a doctype or a processing instruction.
    UntilTagEnd,
    /// In the content of a [`RAW_TEXT`] element, after this many bytes of its end tag.
    RawText(usize),
}

#[derive(Debug)]
pub(super) struct HtmlRewriter {
    links: Links,
    state: State,
    tag: Vec<u8>,
    attribute: Vec<u8>,
    /// The start of the current link, until it is written.
    link: Option<Vec<u8>>,
}

impl HtmlRewriter {
    pub(super) fn new(links: Links) -> Self {
        Self {
            links,
            state: State::Text,
            tag: Vec::new(),
            attribute: Vec::new(),
            link: None,
        }
    }

    pub(super) fn write(&mut self, input: &[u8], output: &mut Vec<u8>) {
        for &byte in input {
            let previous = self.state;
            self.state = self.next_state(byte);

            let is_in_value = matches!(self.state, State::Value(_));
            if is_in_value && previous == State::BeforeValue && self.is_link() {
                self.link = Some(Vec::new());
                if self.state != State::Value(None) {
                    output.push(byte);
                    continue;
                }
            }
            match &mut self.link {
                Some(link) if is_in_value && link.len() < LINK_MAX => link.push(byte),
                Some(_) => {
                    self.flush_link(output);
                    output.push(byte);
                }
                None => output.push(byte),
            }
        }
    }

    /// Writes the buffered link. Must be called at the end of the page.
    pub(super) fn flush_link(&mut self, output: &mut Vec<u8>) {
        let Some(link) = self.link.take() else { return };

        // The page may have another encoding, and the limit may split a character.
        let text = link.utf8_chunks().next().map_or("", |chunk| chunk.valid());
        let url = SLASHES
            .iter()
            .fold(text.to_string(), |url, slash| url.replace(slash, "/"));
        output.extend_from_slice(self.links.rewrite(&url).as_deref().unwrap_or(text).as_bytes());
        output.extend_from_slice(&link[text.len()..]);
    }

    fn is_link(&self) -> bool {
        LINK_ATTRIBUTES.iter().any(|(tag, attributes)| {
            tag.as_bytes() == self.tag && attributes.iter().any(|name| name.as_bytes() == self.attribute)
        })
    }

    fn next_state(&mut self, byte: u8) -> State {
        let is_space = byte.is_ascii_whitespace();
        match (self.state, byte) {
            (State::Text | State::TagOpen, b'<') => State::TagOpen,
            (State::TagOpen, b'!') => State::Declaration(0),
            (State::TagOpen, b'/' | b'?') => State::UntilTagEnd,
            (State::TagOpen, _) if byte.is_ascii_alphabetic() => {
                self.tag.clear();
                push_name(&mut self.tag, byte);
                State::TagName
            }
            (State::Text | State::TagOpen, _) => State::Text,

            (State::Declaration(0), b'-') => State::Declaration(1),
            // `<!-->` is a complete comment, so the opening dashes count.
            (State::Declaration(_), b'-') => State::Comment(2),
            (State::Declaration(_) | State::UntilTagEnd | State::Comment(2), b'>') => State::Text,
            (State::Declaration(_) | State::UntilTagEnd, _) => State::UntilTagEnd,
            (State::Comment(dashes), b'-') => State::Comment((dashes + 1).min(2)),
            (State::Comment(_), _) => State::Comment(0),
            (State::RawText(matched), _) => self.in_raw_text(matched, byte),

            (State::Value(Some(quote)), _) if byte == quote => State::BeforeAttribute,
            (State::Value(Some(_)), _) => self.state,
            (_, b'>') if RAW_TEXT.iter().any(|tag| tag.as_bytes() == self.tag) => State::RawText(0),
            (_, b'>') => State::Text,
            (State::BeforeValue, b'"' | b'\'') => State::Value(Some(byte)),
            (State::BeforeValue, _) if is_space => State::BeforeValue,
            (State::BeforeValue | State::Value(None), _) if !is_space => State::Value(None),
            (State::AttributeName | State::AfterAttributeName, b'=') => State::BeforeValue,
            (State::AttributeName | State::AfterAttributeName, _) if is_space => State::AfterAttributeName,
            _ if is_space || byte == b'/' => State::BeforeAttribute,
            (State::TagName, _) => {
                push_name(&mut self.tag, byte);
                State::TagName
            }
            (state, _) => {
                if state != State::AttributeName {
                    self.attribute.clear();
                }
                push_name(&mut self.attribute, byte);
                State::AttributeName
            }
        }
    }

    fn in_raw_text(&self, matched: usize, byte: u8) -> State {
        match b"</".iter().chain(&self.tag).nth(matched) {
            Some(expected) if *expected == byte.to_ascii_lowercase() => State::RawText(matched + 1),
            None if byte == b'>' => State::Text,
            None if byte == b'/' || byte.is_ascii_whitespace() => State::UntilTagEnd,
            _ if byte == b'<' => State::RawText(1),
            _ => State::RawText(0),
        }
    }
}

fn push_name(name: &mut Vec<u8>, byte: u8) {
    if name.len() < NAME_MAX {
        name.push(byte.to_ascii_lowercase());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rewriter() -> HtmlRewriter {
        HtmlRewriter::new(Links {
            prefix: "/PROXY".to_string(),
            backend: "10.244.1.2:80".to_string(),
            host: String::new(),
        })
    }

    fn rewrite(page: &[u8], chunk_size: usize) -> Vec<u8> {
        let mut rewriter = rewriter();
        let mut output = Vec::new();
        for chunk in page.chunks(chunk_size) {
            rewriter.write(chunk, &mut output);
        }
        rewriter.flush_link(&mut output);
        output
    }

    #[test]
    fn links_get_the_prefix_and_nothing_else_changes() {
        for expected in [
            r#"<a href="/PROXY/rewriteme">test</a>"#,
            "<!DOCTYPE html><A title='>' download HREF = '/PROXY/é' id=/b><img\nsrc=/PROXY/a \
             usemap=/PROXY/b>",
            r#"<a data-href="/a" src="/a" href=""><div href="/a"> href="/a" 1 < 2 <a href="b/c">"#,
            r#"<!-- > <a href="/a"> --><!--><link href="/PROXY/a"/>"#,
            r#"<script src="/PROXY/a">'</scripts><a href="/a">'</SCRIPT ><a href="/PROXY/a">"#,
            r#"<textarea><a href="/a"></textarea><form action="/PROXY/unfinished"#,
        ] {
            for chunk_size in [1, 1000] {
                let page = rewrite(expected.replace("/PROXY", "").as_bytes(), chunk_size);
                assert_eq!(String::from_utf8(page).unwrap(), expected);
            }
        }

        assert_eq!(rewrite(b"<a href='&#x2F;\xe9'>", 1), b"<a href='/PROXY/\xe9'>");
    }

    #[test]
    fn an_endless_link_is_not_buffered() {
        let page = format!("<a href=\"/{}", "a".repeat(10 * LINK_MAX));
        let mut output = Vec::new();
        rewriter().write(page.as_bytes(), &mut output);
        assert_eq!(output, page.replace('/', "/PROXY/").as_bytes());
    }
}
