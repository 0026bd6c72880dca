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
        unescapes: false,
    }
    .directives(0)
}

/// Like [`parse`], but resolves every escape in quotes: `\n` and `\t` become a newline and a tab, and any other
/// character stands for itself.
pub fn parse_unescaped(text: &str) -> Result<Vec<Directive>> {
    Reader {
        rest: text,
        unescapes: true,
    }
    .directives(0)
}

struct Reader<'t> {
    rest: &'t str,
    /// Whether every escape in quotes is resolved.
    unescapes: bool,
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
                return match (words.is_empty(), depth) {
                    (false, _) => Err(SyntaxError::MissingSemicolon(words.join(" "))),
                    (true, 0) => Ok(directives),
                    (true, _) => Err(SyntaxError::UnclosedBlock),
                };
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
                    let block = if words[0].ends_with("_by_lua_block") {
                        Block::Code(self.code()?)
                    } else {
                        Block::Directives(self.directives(depth + 1)?)
                    };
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
                    let (word, behind) = quoted(after, first, self.unescapes)?;
                    words.push(word);
                    self.rest = behind;
                }
                _ => words.push(self.word()),
            }
        }
    }

    fn word(&mut self) -> String {
        // A brace is part of a word only in `${name}`.
        let mut before = ' ';
        let mut in_variable = false;
        let end = self.rest.find(|c: char| {
            in_variable |= before == '$' && c == '{';
            let ends = !in_variable && before != '\\' && (c.is_whitespace() || matches!(c, ';' | '{' | '}'));
            in_variable &= c != '}';
            before = c;
            ends
        });

        let (word, behind) = self.rest.split_at(end.unwrap_or(self.rest.len()));
        self.rest = behind;
        word.to_string()
    }

    /// The words in the parentheses of an `if`. The last one may be a regular expression that contains
    /// parentheses.
    fn condition(&mut self) -> Result<Vec<String>> {
        let mut quote = None;
        let mut before = ' ';
        let end = self.rest.find(|c: char| {
            match quote {
                Some(open) if c == open && before != '\\' => quote = None,
                None if matches!(c, '"' | '\'') && before.is_whitespace() => quote = Some(c),
                _ => {}
            }
            let ends = quote.is_none() && c == '{' && before != '$';
            before = c;
            ends
        });

        let (condition, behind) = self.rest.split_at(end.ok_or(SyntaxError::IfWithoutBlock)?);
        self.rest = behind;

        let mut rest = condition
            .trim_end()
            .strip_suffix(')')
            .ok_or(SyntaxError::UnclosedCondition)?
            .trim();
        let mut words = Vec::new();
        while !rest.is_empty() {
            let word = match rest.chars().next() {
                Some(quote @ ('"' | '\'')) => {
                    let (word, behind) = quoted(&rest[1..], quote, self.unescapes)?;
                    rest = behind;
                    word
                }
                // The third word is the rest of the condition.
                _ => {
                    let end = if words.len() < 2 {
                        rest.find(char::is_whitespace)
                    } else {
                        None
                    };
                    let (word, behind) = rest.split_at(end.unwrap_or(rest.len()));
                    rest = behind;
                    word.to_string()
                }
            };
            words.push(word);
            rest = rest.trim_start();
        }

        Ok(words)
    }

    /// Code up to the brace that closes its block.
    fn code(&mut self) -> Result<String> {
        let mut open = 1;
        let end = self.rest.find(|c: char| {
            match c {
                '{' => open += 1,
                '}' => open -= 1,
                _ => {}
            }
            open == 0
        });

        let (code, behind) = self.rest.split_at(end.ok_or(SyntaxError::UnclosedBlock)?);
        self.rest = &behind[1..];
        Ok(code.to_string())
    }
}

fn quoted(text: &str, quote: char, unescapes: bool) -> Result<(String, &str)> {
    let mut word = String::new();
    let mut characters = text.char_indices();
    while let Some((at, character)) = characters.next() {
        match character {
            '\\' => match characters.next() {
                Some((_, 'n')) if unescapes => word.push('\n'),
                Some((_, 't')) if unescapes => word.push('\t'),
                Some((_, escaped)) if unescapes || escaped == quote || escaped == '\\' => word.push(escaped),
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

    fn shown(directives: &[Directive]) -> String {
        let one = |directive: &Directive| {
            let words = directive.words.join("|");
            match &directive.block {
                None => words,
                Some(Block::Code(code)) => format!("{words}<{code}>"),
                Some(Block::Directives(inner)) => format!("{words}{{{}}}", shown(inner)),
            }
        };
        directives.iter().map(one).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn words_and_blocks_are_those_of_nginx() {
        for (text, wanted) in [
            ("a b 'c d'; # e;\n f;", "a|b|c d f"),
            ("location = /x {deny all;} b;", "location|=|/x{deny|all} b"),
            ("a ${b}c;", "a|${b}c"),
            ("a \"\\.\\\"\";", "a|\\.\""),
            ("if ($a = 'b c') { c; }", "if|$a|=|b c{c}"),
            ("if ($a ~* (b|c)$){c;}", "if|$a|~*|(b|c)${c}"),
            ("if ($a ~ \"^.{2}\\)\") {c;}", "if|$a|~|^.{2}\\){c}"),
            ("if ( $a ) { b; }", "if|$a{b}"),
            (
                "x_by_lua_block { if a then { b } end }",
                "x_by_lua_block< if a then { b } end >",
            ),
        ] {
            assert_eq!(shown(&parse(text).unwrap()), wanted, "{text}");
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
