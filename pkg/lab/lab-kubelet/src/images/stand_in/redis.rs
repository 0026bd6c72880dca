//! The subset of Redis that tutorials use: strings, counters, lists and expiry, in memory. Includes
//! `redis-cli`.

use std::collections::{BTreeMap, VecDeque};
use std::io::{self, BufRead, BufReader, IsTerminal, Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use anyhow::Context as _;

use super::event_loop::{Next, Peer, Protocol, Reply};

/// Maximum number of words in a command.
const WORDS_MAX: usize = 1 << 16;
/// Maximum length of a word, in bytes.
const WORD_MAX: usize = 1 << 20;

#[derive(Debug, Default)]
pub(super) struct Redis {
    entries: BTreeMap<Vec<u8>, Entry>,
}

#[derive(Debug)]
struct Entry {
    value: Value,
    expires: Option<Instant>,
}

#[derive(Debug)]
enum Value {
    Text(Vec<u8>),
    List(VecDeque<Vec<u8>>),
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Frame {
    Status(String),
    Error(String),
    Integer(i64),
    Text(Vec<u8>),
    Null,
    List(Vec<Frame>),
}

/// The error replies, with the texts of Redis.
#[derive(Debug, thiserror::Error)]
enum CommandError {
    #[error("WRONGTYPE Operation against a key holding the wrong kind of value")]
    WrongType,
    #[error("ERR value is not an integer or out of range")]
    NotAnInteger,
    #[error("ERR wrong number of arguments for '{0}' command")]
    MissingArgument(String),
    #[error("ERR syntax error")]
    Syntax,
    #[error("ERR invalid expire time")]
    InvalidExpiry,
    #[error(
        "ERR unknown command '{0}': the lab's stand-in for Redis only supports strings, counters, lists and \
         expiry"
    )]
    Unknown(String),
}

/// Malformed input, with the texts of Redis.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum ProtocolError {
    #[error("too big inline request")]
    LineTooLong,
    #[error("invalid multibulk length")]
    InvalidWordCount,
    #[error("expected '$'")]
    ExpectedBulkString,
    #[error("invalid bulk length")]
    InvalidWordLength,
}

impl Protocol for Redis {
    fn next(&mut self, input: &[u8], _: &Peer) -> Next {
        let Parsed { words, consumed } = match parse(input) {
            Ok(Some(parsed)) => parsed,
            Ok(None) => return Next::Incomplete,
            Err(problem) => {
                return Next::Reply(Reply {
                    consumed: usize::MAX,
                    data: Frame::Error(format!("ERR Protocol error: {problem}")).to_bytes(),
                    file: None,
                    close: true,
                });
            }
        };

        let command = Command::new(words);
        let data = match command.as_ref().map(|command| self.execute(command)) {
            Some(Ok(frame)) => frame.to_bytes(),
            Some(Err(error)) => Frame::Error(error.to_string()).to_bytes(),
            None => Vec::new(),
        };

        Next::Reply(Reply {
            consumed,
            data,
            file: None,
            close: command.is_some_and(|command| command.name == "QUIT"),
        })
    }
}

#[derive(Debug, PartialEq, Eq)]
struct Parsed {
    words: Vec<Vec<u8>>,
    /// Length of the command as it was sent.
    consumed: usize,
}

/// Reads a command: an array of strings, or a line as from telnet.
fn parse(input: &[u8]) -> Result<Option<Parsed>, ProtocolError> {
    let Some((first, mut end)) = line(input, 0) else {
        return if input.len() > WORD_MAX {
            Err(ProtocolError::LineTooLong)
        } else {
            Ok(None)
        };
    };

    let Some(count) = first.strip_prefix(b"*") else {
        let words = first
            .split(u8::is_ascii_whitespace)
            .filter(|word| !word.is_empty());
        return Ok(Some(Parsed {
            words: words.map(<[u8]>::to_vec).collect(),
            consumed: end,
        }));
    };

    let count = parse_length(count, WORDS_MAX).ok_or(ProtocolError::InvalidWordCount)?;
    let mut words = Vec::new();
    for _ in 0..count {
        let Some((head, begin)) = line(input, end) else {
            return Ok(None);
        };

        let size = head.strip_prefix(b"$").ok_or(ProtocolError::ExpectedBulkString)?;
        let size = parse_length(size, WORD_MAX).ok_or(ProtocolError::InvalidWordLength)?;
        end = begin + size + 2;

        let Some(word) = input.get(begin..end) else {
            return Ok(None);
        };
        words.push(word[..size].to_vec());
    }

    Ok(Some(Parsed { words, consumed: end }))
}

fn parse_length(text: &[u8], max: usize) -> Option<usize> {
    std::str::from_utf8(text)
        .ok()?
        .parse()
        .ok()
        .filter(|length| *length <= max)
}

/// Returns the line at `start`, and the offset of the next one.
fn line(input: &[u8], start: usize) -> Option<(&[u8], usize)> {
    let rest = &input[start..];
    let length = rest.iter().position(|b| *b == b'\n')?;
    let line = &rest[..length];
    Some((line.strip_suffix(b"\r").unwrap_or(line), start + length + 1))
}

#[derive(Clone, Copy)]
enum ListOperation {
    PushFront,
    PushBack,
    Length,
    Range,
}

struct Command {
    /// The command name, in upper case.
    name: String,
    arguments: Vec<Vec<u8>>,
}

impl Command {
    /// Returns `None` for an empty line.
    fn new(words: Vec<Vec<u8>>) -> Option<Self> {
        let mut words = words.into_iter();
        Some(Self {
            name: String::from_utf8_lossy(&words.next()?).to_ascii_uppercase(),
            arguments: words.collect(),
        })
    }

    fn word(&self, index: usize) -> Result<&Vec<u8>, CommandError> {
        self.arguments
            .get(index)
            .ok_or_else(|| CommandError::MissingArgument(self.name.to_ascii_lowercase()))
    }

    fn integer(&self, index: usize) -> Result<i64, CommandError> {
        integer(self.word(index)?).ok_or(CommandError::NotAnInteger)
    }
}

impl Redis {
    fn execute(&mut self, command: &Command) -> Result<Frame, CommandError> {
        let words = &command.arguments;
        Ok(match command.name.as_str() {
            "PING" => words
                .first()
                .cloned()
                .map_or(Frame::Status("PONG".to_string()), Frame::Text),
            "ECHO" => Frame::Text(command.word(0)?.clone()),
            "QUIT" | "SELECT" | "CLIENT" => ok(),
            "SET" => self.set(command.word(0)?, command.word(1)?, &words[2..])?,
            "GET" => text_or_null(self.text(command.word(0)?)?.cloned()),
            "MGET" => {
                let values = words.iter().map(|key| self.text(key).ok().flatten().cloned());
                Frame::List(values.map(text_or_null).collect())
            }
            "INCR" => self.add(command.word(0)?, 1)?,
            "DECR" => self.add(command.word(0)?, -1)?,
            "INCRBY" => self.add(command.word(0)?, command.integer(1)?)?,
            "DECRBY" => {
                let key = command.word(0)?;
                let decrement = command.integer(1)?;
                let increment = decrement.checked_neg().ok_or(CommandError::NotAnInteger)?;
                self.add(key, increment)?
            }
            "LPUSH" => self.execute_list_command(ListOperation::PushFront, command)?,
            "RPUSH" => self.execute_list_command(ListOperation::PushBack, command)?,
            "LLEN" => self.execute_list_command(ListOperation::Length, command)?,
            "LRANGE" => self.execute_list_command(ListOperation::Range, command)?,
            _ => self.execute_key_command(command)?,
        })
    }

    fn execute_key_command(&mut self, command: &Command) -> Result<Frame, CommandError> {
        let words = &command.arguments;
        Ok(match command.name.as_str() {
            "DEL" | "UNLINK" => {
                let mut removed = 0;
                for key in words {
                    if self.live_entry(key).is_some() {
                        self.entries.remove(key);
                        removed += 1;
                    }
                }

                Frame::Integer(removed)
            }

            "EXISTS" => count(words.iter().filter(|key| self.live_entry(key).is_some())),

            "EXPIRE" => {
                let time = expiry_time(command.integer(1)?, 1000)?;
                match self.live_entry(command.word(0)?) {
                    Some(entry) => {
                        entry.expires = Some(time);
                        Frame::Integer(1)
                    }
                    None => Frame::Integer(0),
                }
            }

            "TTL" => match self.live_entry(command.word(0)?).map(|entry| entry.expires) {
                None => Frame::Integer(-2),
                Some(None) => Frame::Integer(-1),
                Some(Some(time)) => {
                    let remaining_ms = time.saturating_duration_since(Instant::now()).as_millis();
                    Frame::Integer(i64::try_from(remaining_ms.div_ceil(1000)).unwrap_or(i64::MAX))
                }
            },

            "KEYS" => {
                let pattern = command.word(0)?;
                let mut keys: Vec<Vec<u8>> = self.entries.keys().cloned().collect();
                keys.retain(|key| matches(pattern, key) && self.live_entry(key).is_some());
                Frame::List(keys.into_iter().map(Frame::Text).collect())
            }

            "DBSIZE" => count(self.entries.keys()),

            "FLUSHALL" | "FLUSHDB" => {
                self.entries.clear();
                ok()
            }

            name => return Err(CommandError::Unknown(name.to_string())),
        })
    }

    fn execute_list_command(
        &mut self,
        operation: ListOperation,
        command: &Command,
    ) -> Result<Frame, CommandError> {
        let key = command.word(0)?;
        if self.live_entry(key).is_none() {
            match operation {
                ListOperation::Range => return Ok(Frame::List(Vec::new())),
                ListOperation::Length => return Ok(Frame::Integer(0)),
                ListOperation::PushBack | ListOperation::PushFront => {}
            }
        }

        let list = self.list(key)?;
        match operation {
            ListOperation::PushBack => list.extend(command.arguments[1..].iter().cloned()),

            ListOperation::PushFront => {
                for value in &command.arguments[1..] {
                    list.push_front(value.clone());
                }
            }

            ListOperation::Range => {
                let first = list_position(command.integer(1)?, list.len()).unwrap_or(0);
                let end =
                    list_position(command.integer(2)?, list.len()).map_or(0, |last| last.saturating_add(1));

                let values = list.iter().take(end).skip(first);
                return Ok(Frame::List(values.cloned().map(Frame::Text).collect()));
            }

            ListOperation::Length => {}
        }

        Ok(count(list.iter()))
    }

    /// Returns an entry unless it has expired. Entries expire lazily, here, so that no timer is needed.
    fn live_entry(&mut self, key: &[u8]) -> Option<&mut Entry> {
        let expires = self.entries.get(key)?.expires;
        if expires.is_some_and(|time| time <= Instant::now()) {
            self.entries.remove(key);
        }

        self.entries.get_mut(key)
    }

    fn text(&mut self, key: &[u8]) -> Result<Option<&mut Vec<u8>>, CommandError> {
        match self.live_entry(key).map(|entry| &mut entry.value) {
            None => Ok(None),
            Some(Value::Text(text)) => Ok(Some(text)),
            Some(Value::List(_)) => Err(CommandError::WrongType),
        }
    }

    fn list(&mut self, key: &[u8]) -> Result<&mut VecDeque<Vec<u8>>, CommandError> {
        self.live_entry(key);
        let entry = self.entries.entry(key.to_vec()).or_insert_with(|| Entry {
            value: Value::List(VecDeque::new()),
            expires: None,
        });

        match &mut entry.value {
            Value::List(list) => Ok(list),
            Value::Text(_) => Err(CommandError::WrongType),
        }
    }

    fn set(&mut self, key: &[u8], text: &[u8], options: &[Vec<u8>]) -> Result<Frame, CommandError> {
        let exists = self.live_entry(key).is_some();

        let mut expires = None;
        let mut options = options.iter();
        while let Some(option) = options.next() {
            match option.to_ascii_uppercase().as_slice() {
                b"EX" => expires = Some(parse_expiry(options.next(), 1000)?),
                b"PX" => expires = Some(parse_expiry(options.next(), 1)?),
                b"NX" if exists => return Ok(Frame::Null),
                b"XX" if !exists => return Ok(Frame::Null),
                b"NX" | b"XX" => {}
                _ => return Err(CommandError::Syntax),
            }
        }

        let value = Value::Text(text.to_vec());
        self.entries.insert(key.to_vec(), Entry { value, expires });
        Ok(ok())
    }

    fn add(&mut self, key: &[u8], increment: i64) -> Result<Frame, CommandError> {
        let old = match self.text(key)? {
            None => 0,
            Some(text) => integer(text).ok_or(CommandError::NotAnInteger)?,
        };
        let new = old.checked_add(increment).ok_or(CommandError::NotAnInteger)?;
        let text = new.to_string().into_bytes();

        match self.text(key)? {
            Some(value) => *value = text,
            None => {
                self.set(key, &text, &[])?;
            }
        }
        Ok(Frame::Integer(new))
    }
}

fn ok() -> Frame {
    Frame::Status("OK".to_string())
}

fn count(items: impl Iterator) -> Frame {
    Frame::Integer(i64::try_from(items.count()).unwrap_or(i64::MAX))
}

fn text_or_null(text: Option<Vec<u8>>) -> Frame {
    text.map_or(Frame::Null, Frame::Text)
}

fn integer(text: &[u8]) -> Option<i64> {
    std::str::from_utf8(text).ok()?.parse().ok()
}

/// Resolves an index of `LRANGE`. Negative ones count from the end.
fn list_position(index: i64, length: usize) -> Option<usize> {
    let length = i64::try_from(length).unwrap_or(i64::MAX);
    usize::try_from(if index < 0 { index + length } else { index }).ok()
}

/// Parses the value of the option `EX` or `PX`. `unit` is in milliseconds.
fn parse_expiry(value: Option<&Vec<u8>>, unit: u64) -> Result<Instant, CommandError> {
    let count = value
        .and_then(|text| integer(text))
        .ok_or(CommandError::NotAnInteger)?;
    expiry_time(count, unit)
}

/// The time `count` units from now. `unit` is in milliseconds.
fn expiry_time(count: i64, unit: u64) -> Result<Instant, CommandError> {
    u64::try_from(count)
        .ok()
        .and_then(|count| count.checked_mul(unit))
        .and_then(|millis| Instant::now().checked_add(Duration::from_millis(millis)))
        .ok_or(CommandError::InvalidExpiry)
}

/// Matches a glob: `*` matches any text, `?` one character.
fn matches(pattern: &[u8], text: &[u8]) -> bool {
    let mut pattern_index = 0;
    let mut text_index = 0;
    // For backtracking: the position of the last `*`, and the end of the text that it matches so far.
    let mut star = None;

    while text_index < text.len() {
        match pattern.get(pattern_index) {
            Some(b'*') => {
                star = Some((pattern_index, text_index));
                pattern_index += 1;
            }
            Some(byte) if *byte == b'?' || *byte == text[text_index] => {
                pattern_index += 1;
                text_index += 1;
            }
            _ => match &mut star {
                Some((star_index, end)) => {
                    *end += 1;
                    pattern_index = *star_index + 1;
                    text_index = *end;
                }
                None => return false,
            },
        }
    }

    pattern[pattern_index..].iter().all(|b| *b == b'*')
}

impl Frame {
    fn to_bytes(&self) -> Vec<u8> {
        match self {
            Self::Status(text) => format!("+{text}\r\n").into_bytes(),
            Self::Error(text) => format!("-{text}\r\n").into_bytes(),
            Self::Integer(number) => format!(":{number}\r\n").into_bytes(),
            Self::Text(text) => [format!("${}\r\n", text.len()).as_bytes(), text, b"\r\n"].concat(),
            Self::Null => b"$-1\r\n".to_vec(),
            Self::List(frames) => {
                let mut bytes = format!("*{}\r\n", frames.len()).into_bytes();
                for frame in frames {
                    bytes.extend(frame.to_bytes());
                }
                bytes
            }
        }
    }

    fn read(from: &mut impl BufRead) -> io::Result<Self> {
        let mut line = String::new();
        if from.read_line(&mut line)? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }

        let (kind, rest) = line.trim_end().split_at_checked(1).unwrap_or_default();
        Ok(match (kind, rest.parse::<i64>()) {
            ("+", _) => Self::Status(rest.to_string()),
            ("-", _) => Self::Error(rest.to_string()),
            (":", Ok(number)) => Self::Integer(number),
            ("$", Ok(length)) => match usize::try_from(length) {
                Err(_) => Self::Null,
                Ok(length) => {
                    let mut text = Vec::new();
                    from.take(length as u64 + 2).read_to_end(&mut text)?;
                    text.truncate(length);
                    Self::Text(text)
                }
            },
            ("*", Ok(count)) => Self::List((0..count).map(|_| Self::read(from)).collect::<io::Result<_>>()?),
            _ => {
                let message = format!("unexpected answer {line:?}");
                return Err(io::Error::new(io::ErrorKind::InvalidData, message));
            }
        })
    }

    /// Formats the reply as redis-cli does: raw for scripts, with types for terminals.
    fn render(&self, is_raw: bool) -> String {
        match self {
            Self::Status(text) => text.clone(),
            Self::Error(text) if is_raw => text.clone(),
            Self::Error(text) => format!("(error) {text}"),
            Self::Integer(number) if is_raw => number.to_string(),
            Self::Integer(number) => format!("(integer) {number}"),
            Self::Text(text) if is_raw => String::from_utf8_lossy(text).into_owned(),
            Self::Text(text) => format!("{:?}", String::from_utf8_lossy(text)),
            Self::Null if is_raw => String::new(),
            Self::Null => "(nil)".to_string(),
            Self::List(frames) if frames.is_empty() && !is_raw => "(empty array)".to_string(),
            Self::List(frames) => {
                let mut lines = Vec::new();
                for (index, frame) in frames.iter().enumerate() {
                    if is_raw {
                        lines.push(frame.render(true));
                    } else {
                        lines.push(format!("{}) {}", index + 1, frame.render(false)));
                    }
                }

                lines.join("\n")
            }
        }
    }
}

/// `redis-cli`: sends one command, or those of its input.
pub(super) fn client(host: &str, port: u16, command: &[String]) -> anyhow::Result<()> {
    let stream = TcpStream::connect((host, port))
        .with_context(|| format!("Could not connect to Redis at {host}:{port}"))?;
    let mut stream = BufReader::new(stream);
    let is_raw = !io::stdout().is_terminal();

    if !command.is_empty() {
        return send(&mut stream, command, is_raw);
    }

    let is_interactive = io::stdin().is_terminal();
    let mut lines = io::stdin().lines();
    loop {
        if is_interactive {
            print!("{host}:{port}> ");
            io::stdout().flush()?;
        }

        let Some(line) = lines.next().transpose()? else {
            return Ok(());
        };

        let words = words(&line);
        match words.first().map(|word| word.to_ascii_lowercase()).as_deref() {
            None => {}
            Some("quit" | "exit") => return Ok(()),
            Some(_) => send(&mut stream, &words, is_raw)?,
        }
    }
}

/// Sends a command and prints the reply.
fn send(stream: &mut BufReader<TcpStream>, command: &[String], is_raw: bool) -> anyhow::Result<()> {
    let words = command
        .iter()
        .map(|word| Frame::Text(word.clone().into_bytes()))
        .collect();
    stream.get_mut().write_all(&Frame::List(words).to_bytes())?;

    println!("{}", Frame::read(stream)?.render(is_raw));
    Ok(())
}

/// Splits a line at blanks outside quotation marks.
fn words(line: &str) -> Vec<String> {
    let mut words = Vec::new();
    let mut word: Option<String> = None;
    let mut quote = None;

    for c in line.chars() {
        match (c, quote) {
            (c, Some(open)) if c == open => quote = None,
            ('"' | '\'', None) => {
                quote = Some(c);
                word.get_or_insert_default();
            }
            (c, None) if c.is_whitespace() => {
                if let Some(word) = word.take() {
                    words.push(word);
                }
            }
            (c, _) => word.get_or_insert_default().push(c),
        }
    }

    if let Some(word) = word {
        words.push(word);
    }
    words
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn run(redis: &mut Redis, line: &str) -> String {
        let command = Command::new(words(line).into_iter().map(String::into_bytes).collect());
        let reply = redis.execute(&command.unwrap());
        reply
            .unwrap_or_else(|error| Frame::Error(error.to_string()))
            .render(false)
    }

    #[test]
    fn commands_of_tutorials() {
        let mut redis = Redis::default();
        for (command, expected) in [
            ("ping", "PONG"),
            ("set name 'Ada L'", "OK"),
            ("GET name", "\"Ada L\""),
            ("get none", "(nil)"),
            ("set name x nx", "(nil)"),
            ("incr hits", "(integer) 1"),
            ("incrby hits 9", "(integer) 10"),
            ("incr name", "(error) ERR value is not an integer or out of range"),
            ("keys h*s", "1) \"hits\""),
            ("expire hits 100", "(integer) 1"),
            ("ttl hits", "(integer) 100"),
            ("ttl name", "(integer) -1"),
            ("set gone x px 0", "OK"),
            ("exists gone hits", "(integer) 1"),
            ("llen list", "(integer) 0"),
            ("exists list", "(integer) 0"),
            ("rpush list a b c", "(integer) 3"),
            ("lrange list 0 -1", "1) \"a\"\n2) \"b\"\n3) \"c\""),
            ("lrange list -2 1", "1) \"b\""),
            (
                "get list",
                "(error) WRONGTYPE Operation against a key holding the wrong kind of value",
            ),
            ("del list name", "(integer) 2"),
            ("set a", "(error) ERR wrong number of arguments for 'set' command"),
        ] {
            assert_eq!(run(&mut redis, command), expected, "{command}");
        }

        assert!(run(&mut redis, "zadd a 1 b").contains("unknown command 'ZADD'"));
    }

    #[test]
    fn commands_arrive_in_pieces_or_as_lines() {
        let whole = b"*2\r\n$4\r\nECHO\r\n$2\r\nhi\r\nPING\r\n";
        for length in 0..22 {
            assert_eq!(parse(&whole[..length]), Ok(None), "{length}");
        }

        let array = parse(whole).unwrap().unwrap();
        assert_eq!(array.words, [b"ECHO".to_vec(), b"hi".to_vec()]);
        assert_eq!(array.consumed, 22);

        let inline = parse(&whole[22..]).unwrap().unwrap();
        assert_eq!(inline.words, [b"PING".to_vec()]);
        assert_eq!(inline.consumed, 6);

        assert_eq!(parse(b"*2\r\nx\r\n"), Err(ProtocolError::ExpectedBulkString));
        assert_eq!(parse(b"*9999999\r\n"), Err(ProtocolError::InvalidWordCount));
    }

    proptest! {
        #[test]
        fn any_input_is_read_or_refused(input: Vec<u8>) {
            if let Ok(Some(parsed)) = parse(&input) {
                prop_assert!(parsed.consumed <= input.len());
            }
        }
    }
}
