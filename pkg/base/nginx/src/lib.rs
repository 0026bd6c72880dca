//! Parses the syntax of nginx's configuration into a tree of directives, without interpreting them.

/// The maximum nesting of blocks. nginx itself accepts few levels, and a snippet must not exhaust the stack.
const DEPTH_MAX: usize = 8;

#[derive(Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Directive {
    /// The name and the arguments. For an `if`, the arguments are its operands and operator, without the
    /// parentheses.
    pub words: Vec<String>,
    pub block: Option<Block>,
}

#[derive(Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Block {
    Directives(Vec<Directive>),
    /// A block of Lua code.
    Code(String),
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SyntaxError {
    #[error("blocks are nested too deeply")]
    TooDeep,
    #[error("missing semicolon after `{0}`")]
    MissingSemicolon(String),
    #[error("`{0}` without a directive")]
    MissingDirective(char),
    #[error("unexpected closing brace")]
    UnexpectedBrace,
    #[error("a block is not closed")]
    UnclosedBlock,
    #[error("a quote is not closed")]
    UnclosedQuote,
    #[error("unclosed parenthesis in `if`")]
    UnclosedCondition,
    #[error("`if` without a block")]
    IfWithoutBlock,
}

type Result<T, E = SyntaxError> = std::result::Result<T, E>;

impl Directive {
    pub fn name(&self) -> &str {
        self.words.first().map_or("", String::as_str)
    }

    pub fn args(&self) -> &[String] {
        self.words.get(1..).unwrap_or_default()
    }

    /// The directives inside the braces.
    pub fn inner(&self) -> &[Directive] {
        match &self.block {
            Some(Block::Directives(directives)) => directives,
            Some(Block::Code(_)) | None => &[],
        }
    }
}

/// Splits text into directives as nginx does: quoted or unquoted words, terminated by a semicolon or a block,
/// with comments. Only quotes and backslashes are unescaped: `\n` and the like stay as written.
pub fn parse(text: &str) -> Result<Vec<Directive>> {
    Reader {
        rest: text,
        escapes: Escapes::QuotesOnly,
    }
    .directives(0)
}

/// Like [`parse`], but resolves every escape in quotes: `\n` and `\t` become a newline and a tab, and any
/// other escaped character is taken literally.
pub fn parse_unescaped(text: &str) -> Result<Vec<Directive>> {
    Reader {
        rest: text,
        escapes: Escapes::All,
    }
    .directives(0)
}

struct Reader<'t> {
    rest: &'t str,
    escapes: Escapes,
}

/// The escape sequences that are resolved in quoted words.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Escapes {
    /// Only an escaped quote or backslash is resolved.
    QuotesOnly,
    All,
}

impl Reader<'_> {
    /// Parses up to the end of the block, or of the text.
    fn directives(&mut self, depth: usize) -> Result<Vec<Directive>> {
        if depth > DEPTH_MAX {
            return Err(SyntaxError::TooDeep);
        }

        let mut directives = Vec::new();
        let mut words: Vec<String> = Vec::new();

        loop {
            self.rest = self.rest.trim_start();
            let Some(first) = self.rest.chars().next() else {
                if !words.is_empty() {
                    return Err(SyntaxError::MissingSemicolon(words.join(" ")));
                }
                if depth > 0 {
                    return Err(SyntaxError::UnclosedBlock);
                }
                return Ok(directives);
            };

            let after = &self.rest[first.len_utf8()..];
            match first {
                '#' => self.rest = after.split_once('\n').map_or("", |(_, next)| next),
                ';' | '{' if words.is_empty() => return Err(SyntaxError::MissingDirective(first)),
                ';' => {
                    self.rest = after;
                    directives.push(Directive {
                        words: std::mem::take(&mut words),
                        block: None,
                    });
                }
                '{' => {
                    self.rest = after;
                    let block = self.block(&words[0], depth)?;
                    directives.push(Directive {
                        words: std::mem::take(&mut words),
                        block: Some(block),
                    });
                }

                '}' if depth > 0 && words.is_empty() => {
                    self.rest = after;
                    return Ok(directives);
                }
                '}' => return Err(SyntaxError::UnexpectedBrace),

                '(' if words == ["if"] => {
                    self.rest = after;
                    words.extend(self.condition()?);
                }
                '"' | '\'' => {
                    let (word, remainder) = read_quoted(after, first, self.escapes)?;
                    words.push(word);
                    self.rest = remainder;
                }
                _ => words.push(self.word()),
            }
        }
    }

    /// Parses the block of the directive `name`, after its opening brace.
    fn block(&mut self, name: &str, depth: usize) -> Result<Block> {
        if name.ends_with("_by_lua_block") {
            Ok(Block::Code(self.code()?))
        } else {
            Ok(Block::Directives(self.directives(depth + 1)?))
        }
    }

    fn word(&mut self) -> String {
        let mut end = self.rest.len();
        let mut previous = ' ';
        let mut in_variable = false;
        for (index, c) in self.rest.char_indices() {
            // A brace is part of a word only in `${name}`.
            if previous == '$' && c == '{' {
                in_variable = true;
            }

            let is_delimiter = c.is_whitespace() || matches!(c, ';' | '{' | '}');
            if is_delimiter && !in_variable && previous != '\\' {
                end = index;
                break;
            }

            if c == '}' {
                in_variable = false;
            }
            previous = c;
        }

        let (word, remainder) = self.rest.split_at(end);
        self.rest = remainder;
        word.to_string()
    }

    /// The words in the parentheses of an `if`. The last one may be a regular expression that contains
    /// parentheses.
    fn condition(&mut self) -> Result<Vec<String>> {
        let end = block_start(self.rest).ok_or(SyntaxError::IfWithoutBlock)?;
        let (condition, remainder) = self.rest.split_at(end);
        self.rest = remainder;

        let mut rest = condition
            .trim_end()
            .strip_suffix(')')
            .ok_or(SyntaxError::UnclosedCondition)?
            .trim();

        let mut words = Vec::new();
        while !rest.is_empty() {
            let word = match rest.chars().next() {
                Some(quote @ ('"' | '\'')) => {
                    let (word, remainder) = read_quoted(&rest[1..], quote, self.escapes)?;
                    rest = remainder;
                    word
                }
                // The third word is the rest of the condition.
                _ => {
                    let end = if words.len() < 2 {
                        rest.find(char::is_whitespace)
                    } else {
                        None
                    };
                    let (word, remainder) = rest.split_at(end.unwrap_or(rest.len()));
                    rest = remainder;
                    word.to_string()
                }
            };

            words.push(word);
            rest = rest.trim_start();
        }

        Ok(words)
    }

    /// Reads Lua code up to the brace that closes its block.
    fn code(&mut self) -> Result<String> {
        let mut depth = 1;
        for (index, c) in self.rest.char_indices() {
            match c {
                '{' => depth += 1,
                '}' => depth -= 1,
                _ => {}
            }

            if depth == 0 {
                let code = self.rest[..index].to_string();
                self.rest = &self.rest[index + 1..];
                return Ok(code);
            }
        }

        Err(SyntaxError::UnclosedBlock)
    }
}

/// The position of the first opening brace that is neither quoted nor part of `${name}`.
fn block_start(text: &str) -> Option<usize> {
    let mut quote = None;
    let mut previous = ' ';
    for (index, c) in text.char_indices() {
        match quote {
            Some(open) if c == open && previous != '\\' => quote = None,
            None if matches!(c, '"' | '\'') && previous.is_whitespace() => quote = Some(c),
            None if c == '{' && previous != '$' => return Some(index),
            _ => {}
        }
        previous = c;
    }

    None
}

/// Reads a word up to the closing `quote`, and returns it with the remaining text.
fn read_quoted(text: &str, quote: char, escapes: Escapes) -> Result<(String, &str)> {
    let resolves_all = escapes == Escapes::All;
    let mut word = String::new();
    let mut characters = text.char_indices();

    while let Some((at, character)) = characters.next() {
        match character {
            '\\' => match characters.next() {
                Some((_, 'n')) if resolves_all => word.push('\n'),
                Some((_, 't')) if resolves_all => word.push('\t'),
                Some((_, escaped)) if resolves_all || escaped == quote || escaped == '\\' => {
                    word.push(escaped)
                }
                Some((_, escaped)) => word.extend(['\\', escaped]),
                None => break,
            },
            _ if character == quote => return Ok((word, &text[at + 1..])),
            _ => word.push(character),
        }
    }

    Err(SyntaxError::UnclosedQuote)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn simple(words: &[&str]) -> Directive {
        Directive {
            words: words.iter().map(ToString::to_string).collect(),
            block: None,
        }
    }

    /// A directive whose block contains one other directive.
    fn block(words: &[&str], inner: &[&str]) -> Directive {
        Directive {
            block: Some(Block::Directives(vec![simple(inner)])),
            ..simple(words)
        }
    }

    fn lua(name: &str, code: &str) -> Directive {
        Directive {
            block: Some(Block::Code(code.to_string())),
            ..simple(&[name])
        }
    }

    #[test]
    fn words_and_blocks_are_those_of_nginx() {
        for (text, expected) in [
            (
                "a b 'c d'; # e;\n f;",
                vec![simple(&["a", "b", "c d"]), simple(&["f"])],
            ),
            (
                "location = /x {deny all;} b;",
                vec![block(&["location", "=", "/x"], &["deny", "all"]), simple(&["b"])],
            ),
            ("a ${b}c;", vec![simple(&["a", "${b}c"])]),
            (r#"a "\.\"";"#, vec![simple(&["a", r#"\.""#])]),
            (
                "if ($a = 'b c') { c; }",
                vec![block(&["if", "$a", "=", "b c"], &["c"])],
            ),
            (
                "if ($a ~* (b|c)$){c;}",
                vec![block(&["if", "$a", "~*", "(b|c)$"], &["c"])],
            ),
            (
                r#"if ($a ~ "^.{2}\)") {c;}"#,
                vec![block(&["if", "$a", "~", r"^.{2}\)"], &["c"])],
            ),
            ("if ( $a ) { b; }", vec![block(&["if", "$a"], &["b"])]),
            (
                "x_by_lua_block { if a then { b } end }",
                vec![lua("x_by_lua_block", " if a then { b } end ")],
            ),
        ] {
            assert_eq!(parse(text), Ok(expected), "{text}");
        }

        for text in [
            "a",
            "a {",
            "}",
            "a }",
            ";",
            "{}",
            "a 'b;",
            "if ($a) b;",
            &"a{".repeat(99),
        ] {
            assert!(parse(text).is_err(), "{text}");
        }
    }

    proptest! {
        #[test]
        fn any_text_is_read_to_its_end(text in "[ab$ {}()\\\\'\";#\n~=if]{0,40}") {
            _ = parse(&text);
        }
    }
}
