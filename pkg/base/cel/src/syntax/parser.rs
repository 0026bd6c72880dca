//! A recursive-descent parser. It stops at the first error, whose text follows that of cel-go's ANTLR parser.

use super::lexer::{Token, TokenKind, tokenize};
use super::macros;
use super::tree::{Expr, HEIGHT_MAX, Initializer, Kind, Literal, Message, Selection};
use crate::error::{CompileError, Issue};
use crate::escape::is_reserved;

/// The maximum length of an expression in code points, as in cel-go.
const LENGTH_MAX: usize = 100_000;

const OPERAND: &str = "{'[', '{', '(', '.', '-', '!', 'true', 'false', 'null', NUM_FLOAT, NUM_INT, NUM_UINT, \
                       STRING, BYTES, IDENTIFIER}";

/// Boxed, because each level of nesting has several frames with many such temporaries.
type ParseResult = Result<Box<Expr>, Issue>;

pub(crate) fn parse(source: &str) -> Result<Expr, CompileError> {
    let length = source.chars().count();
    if length > LENGTH_MAX {
        let message = format!("expression code point size exceeds limit: size: {length}, limit {LENGTH_MAX}");
        return Err(CompileError::without_location(&message));
    }

    let tokens = tokenize(source).map_err(|issue| CompileError::new(source, vec![issue]))?;
    let mut parser = Parser {
        tokens,
        position: 0,
        depth: 0,
    };

    match parser.parse_to_end() {
        Ok(root) => Ok(*root),
        Err(issue) => Err(CompileError::new(source, vec![issue])),
    }
}

struct Parser<'s> {
    tokens: Vec<Token<'s>>,
    position: usize,
    depth: u8,
}

fn node(kind: Kind, offset: u32, operands: Vec<Expr>) -> ParseResult {
    Expr::new(kind, offset, operands).map(Box::new)
}

fn precedence(symbol: &str) -> Option<u8> {
    Some(match symbol {
        "||" => 1,
        "&&" => 2,
        "<" | "<=" | ">" | ">=" | "==" | "!=" | "in" => 3,
        "+" | "-" => 4,
        "*" | "/" | "%" => 5,
        _ => return None,
    })
}

#[expect(clippy::boxed_local, reason = "see `ParseResult`")]
impl<'s> Parser<'s> {
    fn parse_to_end(&mut self) -> ParseResult {
        let root = self.expression()?;
        match self.peek(0).kind {
            TokenKind::End => Ok(root),
            _ if self.peek(1).kind == TokenKind::End => Err(self.unexpected("extraneous", "<EOF>")),
            _ => Err(self.unexpected("mismatched", "<EOF>")),
        }
    }

    fn expression(&mut self) -> ParseResult {
        self.descend()?;
        let mut result = self.binary(1)?;
        if self.peek(0).text == "?" {
            result = self.conditional(result)?;
        }

        self.depth -= 1;
        Ok(result)
    }

    fn descend(&mut self) -> Result<(), Issue> {
        if self.depth == HEIGHT_MAX {
            return Err(self.issue(format!("expression recursion limit exceeded: {HEIGHT_MAX}")));
        }
        self.depth += 1;
        Ok(())
    }

    fn conditional(&mut self, condition: Box<Expr>) -> ParseResult {
        let offset = self.advance();
        let if_true = self.binary(1)?;
        self.expect(":")?;
        let if_false = self.expression()?;
        Expr::apply("_?_:_", offset, vec![*condition, *if_true, *if_false]).map(Box::new)
    }

    fn binary(&mut self, precedence_min: u8) -> ParseResult {
        let mut left = self.unary()?;
        while let Some(level) = precedence(self.peek(0).text)
            && level >= precedence_min
        {
            self.descend()?;
            left = self.operation(left, level)?;
            self.depth -= 1;
        }

        Ok(left)
    }

    /// A chain of `&&` or `||` becomes one node, so that its length is not limited.
    fn operation(&mut self, left: Box<Expr>, level: u8) -> ParseResult {
        let symbol = self.peek(0).text;
        let offset = self.advance();
        let kind = match symbol {
            "&&" | "||" => Kind::Logical {
                short_circuit: symbol == "||",
            },
            "in" => Kind::Apply {
                name: "@in".into(),
                is_member: false,
            },
            _ => Kind::Apply {
                name: format!("_{symbol}_").into(),
                is_member: false,
            },
        };

        let mut operands = vec![*left];
        loop {
            operands.push(*self.binary(level + 1)?);
            if !matches!(kind, Kind::Logical { .. }) || !self.accept(symbol) {
                return node(kind, offset, operands);
            }
        }
    }

    fn unary(&mut self) -> ParseResult {
        let symbol = self.peek(0).text;
        let offset = self.peek(0).offset;
        let mut is_negated = false;
        if symbol == "!" || (symbol == "-" && !self.is_negative_number()) {
            while self.accept(symbol) {
                is_negated = !is_negated;
            }
        }

        let mut operand = self.primary()?;
        while matches!(self.peek(0).text, "." | "[") {
            operand = if self.peek(0).text == "." {
                self.member(operand)
            } else {
                self.index(operand)
            }?;
        }

        if !is_negated {
            return Ok(operand);
        }

        let function = if symbol == "!" { "!_" } else { "-_" };
        Expr::apply(function, offset, vec![*operand]).map(Box::new)
    }

    fn member(&mut self, operand: Box<Expr>) -> ParseResult {
        let offset = self.advance();
        let selection = if self.accept("?") {
            Selection::Optional
        } else {
            Selection::Required
        };
        if self.peek(0).kind != TokenKind::Identifier {
            let text = self.peek(0).text.replace("<EOF>", "");
            return Err(self.issue(format!("Syntax error: no viable alternative at input '.{text}'")));
        }

        let name = self.peek(0).text;
        self.advance();
        if selection == Selection::Required && self.peek(0).text == "(" {
            return self.call(name, vec![*operand]);
        }

        node(Kind::Select(name.into(), selection), offset, vec![*operand])
    }

    fn index(&mut self, operand: Box<Expr>) -> ParseResult {
        let offset = self.advance();
        let function = if self.accept("?") { "_[?_]" } else { "_[_]" };
        let index = self.expression()?;
        self.expect("]")?;
        Expr::apply(function, offset, vec![*operand, *index]).map(Box::new)
    }

    /// Parses the arguments of a call. `operands` already contains the receiver, if there is one.
    fn call(&mut self, name: &str, mut operands: Vec<Expr>) -> ParseResult {
        let is_member = !operands.is_empty();
        let offset = self.advance();
        let mut has_more = self.peek(0).text != ")";
        while has_more {
            operands.push(*self.expression()?);
            has_more = self.accept(",");
        }

        self.expect(")")?;
        macros::expand(name, is_member, offset, operands).map(Box::new)
    }

    fn primary(&mut self) -> ParseResult {
        match self.peek(0).text {
            "(" => {
                self.advance();
                let inner = self.expression()?;
                self.expect(")")?;
                Ok(inner)
            }
            "[" => self.aggregate("]"),
            "{" => self.aggregate("}"),
            text if text == "." || self.peek(0).kind == TokenKind::Identifier => self.name(),
            _ => self.literal(),
        }
    }

    fn aggregate(&mut self, closing: &str) -> ParseResult {
        let is_map = closing == "}";
        let offset = self.advance();
        let mut operands = Vec::new();
        let mut optional = Vec::new();

        // The grammar allows a trailing comma even without items.
        if self.peek(1).text == closing {
            self.accept(",");
        }

        while self.peek(0).text != closing {
            optional.push(self.accept("?"));
            operands.push(*self.expression()?);
            if is_map {
                self.expect(":")?;
                operands.push(*self.expression()?);
            }
            if !self.accept(",") {
                break;
            }
        }

        self.expect(closing)?;

        let kind = if is_map {
            Kind::Map(optional.into())
        } else {
            Kind::List(optional.into())
        };
        node(kind, offset, operands)
    }

    fn name(&mut self) -> ParseResult {
        // A leading dot selects the root scope, which is the only one.
        self.accept(".");
        if self.peek(0).kind != TokenKind::Identifier {
            return Err(self.unexpected("mismatched", "IDENTIFIER"));
        }

        let name = self.peek(0).text;
        if is_reserved(name) {
            return Err(self.issue(format!("reserved identifier: {name}")));
        }

        let mut length = 1;
        while self.peek(length).text == "." && self.peek(length + 1).kind == TokenKind::Identifier {
            length += 2;
        }
        if self.peek(length).text == "{" {
            return self.message(length);
        }

        let offset = self.advance();
        match self.peek(0).text {
            "(" => self.call(name, Vec::new()),
            _ => node(Kind::Name(name.into()), offset, Vec::new()),
        }
    }

    fn message(&mut self, name_tokens: usize) -> ParseResult {
        let name: String = (0..name_tokens).map(|index| self.peek(index).text).collect();
        self.position += name_tokens;
        let offset = self.advance();
        let mut message = Box::new(Message {
            type_name: name.into(),
            fields: Vec::new(),
        });

        let mut operands = Vec::new();
        if self.peek(1).text == "}" {
            self.accept(",");
        }

        while self.peek(0).text != "}" {
            message.fields.push(self.initializer()?);
            operands.push(*self.expression()?);
            if !self.accept(",") {
                break;
            }
        }

        self.expect("}")?;
        node(Kind::Message(message), offset, operands)
    }

    /// Parses a field of a message up to its value.
    fn initializer(&mut self) -> Result<Initializer, Issue> {
        let is_optional = self.accept("?");
        if self.peek(0).kind != TokenKind::Identifier {
            return Err(self.unexpected("mismatched", "{'}', ',', '?', IDENTIFIER, ESC_IDENTIFIER}"));
        }

        let name = self.peek(0).text.into();
        self.advance();

        let offset = self.peek(0).offset;
        self.expect(":")?;
        Ok(Initializer {
            name,
            is_optional,
            offset,
        })
    }

    fn literal(&mut self) -> ParseResult {
        let offset = self.peek(0).offset;
        let is_negative = self.is_negative_number();
        if is_negative {
            self.advance();
        }
        let sign: i8 = if is_negative { -1 } else { 1 };

        let literal = match &self.peek(0).kind {
            TokenKind::Integer(magnitude) => match i64::try_from(i128::from(*magnitude) * i128::from(sign)) {
                Ok(value) => Literal::Int(value),
                Err(_) => {
                    return Err(Issue {
                        offset,
                        message: "invalid int literal".into(),
                    });
                }
            },
            TokenKind::Literal(Literal::Double(value)) => Literal::Double(value * f64::from(sign)),
            TokenKind::Literal(literal) => literal.clone(),
            _ => {
                let next = self.peek(1);
                let is_operand =
                    !matches!(next.kind, TokenKind::Symbol | TokenKind::End) || "[{(.-!".contains(next.text);
                let problem = if is_operand { "extraneous" } else { "mismatched" };
                return Err(self.unexpected(problem, OPERAND));
            }
        };

        self.advance();
        node(Kind::Literal(literal), offset, Vec::new())
    }

    fn is_negative_number(&self) -> bool {
        self.peek(0).text == "-"
            && matches!(
                self.peek(1).kind,
                TokenKind::Integer(_) | TokenKind::Literal(Literal::Double(_))
            )
    }

    fn peek(&self, ahead: usize) -> &Token<'s> {
        &self.tokens[(self.position + ahead).min(self.tokens.len() - 1)]
    }

    /// Consumes the next token, and returns its offset.
    fn advance(&mut self) -> u32 {
        let offset = self.peek(0).offset;
        self.position += 1;
        offset
    }

    fn accept(&mut self, symbol: &str) -> bool {
        let is_next = self.peek(0).text == symbol;
        if is_next {
            self.position += 1;
        }
        is_next
    }

    fn expect(&mut self, symbol: &str) -> Result<(), Issue> {
        if self.accept(symbol) {
            return Ok(());
        }

        Err(match self.peek(0).kind {
            TokenKind::End if symbol != ":" => {
                self.issue(format!("Syntax error: missing '{symbol}' at '<EOF>'"))
            }
            _ if self.peek(1).text == symbol => self.unexpected("extraneous", &format!("'{symbol}'")),
            _ => self.unexpected("mismatched", &format!("'{symbol}'")),
        })
    }

    fn unexpected(&self, problem: &str, expected: &str) -> Issue {
        self.issue(format!(
            "Syntax error: {problem} input '{}' expecting {expected}",
            self.peek(0).text
        ))
    }

    fn issue(&self, message: String) -> Issue {
        Issue {
            offset: self.peek(0).offset,
            message,
        }
    }
}
