//! The parser for label selectors, with Kubernetes' messages.

use super::label::{Operator, Requirement, SelectorError, check_key};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Token<'a> {
    Word(&'a str),
    /// One of `=` `==` `!=` `!` `(` `)` `,` `<` `>`.
    Symbol(&'a str),
    End,
}

impl<'a> Token<'a> {
    fn text(self) -> &'a str {
        match self {
            Self::Word(text) | Self::Symbol(text) => text,
            Self::End => "",
        }
    }
}

/// Parses `app=nginx,tier in (a,b),!x`.
pub(super) fn parse(text: &str) -> Result<Vec<Requirement>, SelectorError> {
    let mut parser = Parser {
        tokens: tokenize(text),
        position: 0,
    };
    let mut requirements = Vec::new();
    match parser.peek() {
        Token::End => return Ok(requirements),
        Token::Word(_) | Token::Symbol("!") => {}
        other => return unexpected_token(other, ", expected: !, identifier, or 'end of string'"),
    }

    loop {
        let requirement = parser
            .requirement()
            .map_err(|e| SelectorError(format!("unable to parse requirement: {e}")))?;
        requirements.push(requirement);

        match parser.next() {
            Token::End => return Ok(requirements),
            Token::Symbol(",") => match parser.peek() {
                Token::Word(_) | Token::Symbol("!") => {}
                other => return unexpected_token(other, ", expected: identifier after ','"),
            },
            other => return unexpected_token(other, ", expected: ',' or 'end of string'"),
        }
    }
}

fn unexpected_token<T>(found: Token<'_>, expected: &str) -> Result<T, SelectorError> {
    Err(SelectorError(format!("found '{}'{expected}", found.text())))
}

struct Parser<'a> {
    tokens: Vec<Token<'a>>,
    position: usize,
}

impl<'a> Parser<'a> {
    fn peek(&self) -> Token<'a> {
        self.tokens.get(self.position).copied().unwrap_or(Token::End)
    }

    fn next(&mut self) -> Token<'a> {
        let token = self.peek();
        self.position += 1;
        token
    }

    fn requirement(&mut self) -> Result<Requirement, SelectorError> {
        let mut token = self.next();
        let negated = token == Token::Symbol("!");
        if negated {
            token = self.next();
        }

        let Token::Word(key) = token else {
            return unexpected_token(token, ", expected: identifier");
        };
        check_key(key)?;
        if negated {
            return Requirement::new(key, Operator::DoesNotExist, &[]);
        }
        if matches!(self.peek(), Token::End | Token::Symbol(",")) {
            return Requirement::new(key, Operator::Exists, &[]);
        }

        let operator = match self.next() {
            Token::Symbol("=" | "==") => Operator::Equals,
            Token::Symbol("!=") => Operator::NotEquals,
            Token::Symbol(">") | Token::Word("gt") => Operator::GreaterThan,
            Token::Symbol("<") | Token::Word("lt") => Operator::LessThan,
            Token::Word("in") => Operator::In,
            Token::Word("notin") => Operator::NotIn,
            other => return unexpected_token(other, ", expected: in, notin, =, ==, !=, gt, lt"),
        };

        let values = match operator {
            Operator::In | Operator::NotIn => self.list()?,
            _ => vec![self.value()?],
        };
        Requirement::new(key, operator, &values)
    }

    fn value(&mut self) -> Result<String, SelectorError> {
        match self.peek() {
            Token::End | Token::Symbol(",") => Ok(String::new()),
            Token::Word(word) => {
                self.next();
                Ok(word.to_string())
            }
            other => unexpected_token(other, ", expected: identifier"),
        }
    }

    fn list(&mut self) -> Result<Vec<String>, SelectorError> {
        let open = self.next();
        if open != Token::Symbol("(") {
            return unexpected_token(open, " expected: '('");
        }

        let mut values = Vec::new();
        loop {
            // Nothing between commas, or `()`, is an empty value.
            match self.peek() {
                Token::Word(word) => {
                    self.next();
                    values.push(word.to_string());
                }
                Token::Symbol("," | ")") => values.push(String::new()),
                other => return unexpected_token(other, ", expected: ',', ')' or identifier"),
            }

            match self.next() {
                Token::Symbol(",") => {}
                Token::Symbol(")") => return Ok(values),
                other => return unexpected_token(other, ", expected: ',' or ')'"),
            }
        }
    }
}

fn tokenize(text: &str) -> Vec<Token<'_>> {
    let mut tokens = Vec::new();
    let mut rest = text;

    loop {
        rest = rest.trim_start_matches(is_space);
        if rest.is_empty() {
            return tokens;
        }

        let length = if rest.starts_with("==") || rest.starts_with("!=") {
            2
        } else if rest.starts_with(is_symbol) {
            1
        } else {
            rest.find(|c| is_symbol(c) || is_space(c)).unwrap_or(rest.len())
        };

        let (token, after) = rest.split_at(length);
        tokens.push(if token.starts_with(is_symbol) {
            Token::Symbol(token)
        } else {
            Token::Word(token)
        });
        rest = after;
    }
}

fn is_symbol(c: char) -> bool {
    "=!(),<>".contains(c)
}

fn is_space(c: char) -> bool {
    matches!(c, ' ' | '\t' | '\r' | '\n')
}
