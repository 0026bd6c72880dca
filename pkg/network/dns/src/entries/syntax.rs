//! The syntax of a Corefile: lines of words, each with an optional block in braces.

use std::fmt;

/// A server block contains directives, which contain options.
const DEPTH_MAX: usize = 2;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Directive {
    pub(super) line: usize,
    pub(super) name: String,
    pub(super) args: Vec<String>,
    pub(super) block: Vec<Directive>,
}

/// An error or a warning about one line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Diagnostic {
    pub(super) line: usize,
    pub(super) text: String,
}

impl fmt::Display for Diagnostic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "line {}: {}", self.line, self.text)
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Token {
    Word(String),
    Open,
    Close,
    EndOfLine,
}

impl Directive {
    /// Creates a diagnostic that starts with the directive's name.
    pub(super) fn diagnostic(&self, text: impl fmt::Display) -> Diagnostic {
        Diagnostic {
            line: self.line,
            text: format!("{}: {text}", self.name),
        }
    }

    pub(super) fn ignored(&self) -> Diagnostic {
        let words: Vec<&str> = self.words().collect();
        Diagnostic {
            line: self.line,
            text: format!("{:?} is not supported and has no effect", words.join(" ")),
        }
    }

    pub(super) fn words(&self) -> impl Iterator<Item = &str> {
        std::iter::once(&self.name).chain(&self.args).map(String::as_str)
    }
}

pub(super) fn parse(text: &str) -> Result<Vec<Directive>, Diagnostic> {
    let mut tokens = Vec::new();
    // A lone CR would count as a space, and let a comment swallow the rest of the file.
    let text = text.replace("\r\n", "\n").replace('\r', "\n");
    for (index, line) in text.trim_start_matches('\u{feff}').lines().enumerate() {
        tokenize(line, index + 1, &mut tokens)?;
    }

    block(&mut tokens.into_iter(), None, 0)
}

fn error(line: usize, text: &str) -> Diagnostic {
    Diagnostic {
        line,
        text: text.to_string(),
    }
}

fn tokenize(mut rest: &str, line: usize, tokens: &mut Vec<(usize, Token)>) -> Result<(), Diagnostic> {
    loop {
        rest = rest.trim_start();
        if rest.is_empty() || rest.starts_with('#') {
            tokens.push((line, Token::EndOfLine));
            return Ok(());
        }

        let token = if let Some(quoted) = rest.strip_prefix('"') {
            let end = quoted
                .match_indices('"')
                .map(|(at, _)| at)
                .find(|at| !quoted[..*at].ends_with('\\'))
                .ok_or_else(|| error(line, "a quote is not closed: add \" at the end of the value"))?;

            rest = &quoted[end + 1..];
            Token::Word(quoted[..end].replace("\\\"", "\""))
        } else {
            let end = rest
                .find(|c: char| c.is_whitespace() || c == '#')
                .unwrap_or(rest.len());

            let word = &rest[..end];
            rest = &rest[end..];
            match word {
                "{" => Token::Open,
                "}" => Token::Close,
                _ => Token::Word(word.to_string()),
            }
        };

        tokens.push((line, token));
    }
}

/// Reads directives up to the brace that closes the block of the line `opened`.
fn block(
    tokens: &mut impl Iterator<Item = (usize, Token)>,
    opened: Option<usize>,
    depth: usize,
) -> Result<Vec<Directive>, Diagnostic> {
    let mut directives: Vec<Directive> = Vec::new();
    let mut is_new_line = true;
    while let Some((line, token)) = tokens.next() {
        let continues = matches!(token, Token::Word(_));
        match (token, directives.last_mut()) {
            (Token::EndOfLine, _) => {}
            (Token::Word(word), Some(last)) if !is_new_line => last.args.push(word),
            (Token::Word(name), _) => directives.push(Directive {
                line,
                name,
                args: Vec::new(),
                block: Vec::new(),
            }),
            (Token::Open, Some(last)) if depth < DEPTH_MAX && last.block.is_empty() => {
                last.block = block(tokens, Some(line), depth + 1)?;
            }
            (Token::Open, _) => return Err(error(line, "unexpected {: remove it")),
            (Token::Close, _) if opened.is_some() => return Ok(directives),
            (Token::Close, _) => {
                return Err(error(
                    line,
                    "unexpected }: remove it, or put a space before the matching {",
                ));
            }
        }

        is_new_line = !continues;
    }

    match opened {
        Some(line) => Err(error(line, "the block is not closed: add a line with }")),
        None => Ok(directives),
    }
}
