//! A Pratt parser for JMESPath, with the binding powers of the reference implementation.

use super::{Node, functions};

/// The operators and their binding powers. An operator comes before those that are its prefixes.
const OPERATORS: [(&str, u8); 13] = [
    ("||", 2),
    ("|", 1),
    ("&&", 3),
    ("==", 5),
    ("!=", 5),
    ("<=", 5),
    (">=", 5),
    ("<", 5),
    (">", 5),
    ("[]", FLATTEN_POWER),
    ("[?", FILTER_POWER),
    ("[", 55),
    (".", 40),
];
const FLATTEN_POWER: u8 = 9;
/// Operators with less power end a projection.
const PROJECTION_STOP: u8 = 10;
const WILDCARD_POWER: u8 = 20;
const FILTER_POWER: u8 = 21;
const NOT_POWER: u8 = 45;

type Result<T> = std::result::Result<T, String>;

pub(super) fn parse(text: &str) -> Result<Node> {
    let mut parser = Parser { rest: text.trim_start() };
    let node = parser.expression(0)?;
    if parser.rest.is_empty() { Ok(node) } else { Err(parser.unexpected("an operator")) }
}

fn pipe(first: Node, second: Node) -> Node {
    Node::Pipe(first.into(), second.into())
}

struct Parser<'a> {
    /// The unread text. It never starts with white space.
    rest: &'a str,
}

impl<'a> Parser<'a> {
    fn unexpected(&self, expected: &str) -> String {
        match self.rest {
            "" => format!("found the end, expected {expected}"),
            rest => format!("found \"{rest}\", expected {expected}"),
        }
    }

    fn take(&mut self, length: usize) -> &'a str {
        let (taken, rest) = self.rest.split_at(length);
        self.rest = rest.trim_start();
        taken
    }

    fn take_while(&mut self, is_wanted: fn(char) -> bool) -> &'a str {
        self.take(self.rest.find(|it| !is_wanted(it)).unwrap_or(self.rest.len()))
    }

    fn eat(&mut self, token: &str) -> bool {
        let is_next = self.rest.starts_with(token);
        if is_next {
            self.take(token.len());
        }
        is_next
    }

    fn expect(&mut self, token: &str) -> Result<()> {
        if self.eat(token) { Ok(()) } else { Err(self.unexpected(token)) }
    }

    fn next_operator(&self) -> Option<(&'static str, u8)> {
        OPERATORS.into_iter().find(|(operator, _)| self.rest.starts_with(operator))
    }

    fn expression(&mut self, min_power: u8) -> Result<Node> {
        let mut node = self.operand()?;
        while let Some((operator, power)) = self.next_operator().filter(|it| it.1 > min_power) {
            self.take(operator.len());
            node = match operator {
                "." => pipe(node, self.after_dot(power)?),
                "[" | "[]" | "[?" => self.after_bracket(operator, node)?,
                "|" => pipe(node, self.expression(power)?),
                "||" => Node::Or(node.into(), self.expression(power)?.into()),
                "&&" => Node::And(node.into(), self.expression(power)?.into()),
                _ => Node::Compare(operator, node.into(), self.expression(power)?.into()),
            };
        }
        Ok(node)
    }

    fn operand(&mut self) -> Result<Node> {
        if let Some((bracket @ ("[" | "[]" | "[?"), _)) = self.next_operator() {
            self.take(bracket.len());
            let is_index =
                self.rest.starts_with(|it: char| it.is_ascii_digit() || "-:".contains(it));
            let is_wildcard =
                self.rest.strip_prefix('*').is_some_and(|rest| rest.trim_start().starts_with(']'));
            return match bracket != "[" || is_index || is_wildcard {
                true => self.after_bracket(bracket, Node::Current),
                false => self.list("]").map(Node::List),
            };
        }

        if self.eat("@") {
            Ok(Node::Current)
        } else if self.eat("*") {
            self.projection(Node::Values, WILDCARD_POWER)
        } else if self.eat("!") {
            Ok(Node::Not(self.expression(NOT_POWER)?.into()))
        } else if self.eat("&") {
            Ok(Node::Reference(self.expression(0)?.into()))
        } else if self.eat("{") {
            self.object()
        } else if self.eat("(") {
            let node = self.expression(0)?;
            self.expect(")").map(|()| node)
        } else if self.rest.starts_with('\'') {
            Ok(Node::Literal(self.quoted('\'')?.replace("\\'", "'").into()))
        } else if self.rest.starts_with('`') {
            let text = self.quoted('`')?.replace("\\`", "`");
            let literal = serde_json::from_str(&text);
            literal.map(Node::Literal).map_err(|_| format!("`{text}` is not JSON"))
        } else {
            self.field_or_call()
        }
    }

    fn field_or_call(&mut self) -> Result<Node> {
        let is_quoted = self.rest.starts_with('"');
        let name = self.identifier()?;
        if is_quoted || !self.eat("(") {
            return Ok(Node::Field(name));
        }

        if !functions::exists(&name) {
            return Err(format!("there is no function {name}"));
        }
        Ok(Node::Call(name, self.list(")")?))
    }

    fn identifier(&mut self) -> Result<String> {
        if self.rest.starts_with('"') {
            let quoted = format!("\"{}\"", self.quoted('"')?);
            return serde_json::from_str(&quoted).map_err(|_| format!("{quoted} is not valid"));
        }
        if !self.rest.starts_with(|it: char| it.is_ascii_alphabetic() || it == '_') {
            return Err(self.unexpected("a name, or a value in backticks such as `0.5`"));
        }
        Ok(self.take_while(|it| it.is_ascii_alphanumeric() || it == '_').to_owned())
    }

    /// Reads the text between two quotes, and keeps its escapes.
    fn quoted(&mut self, quote: char) -> Result<&'a str> {
        let mut is_escaped = false;
        for (position, character) in self.rest.char_indices().skip(1) {
            if character == quote && !is_escaped {
                return Ok(&self.take(position + 1)[1..position]);
            }
            is_escaped = character == '\\' && !is_escaped;
        }
        Err(format!("a closing {quote} is missing"))
    }

    fn list(&mut self, closing: &str) -> Result<Vec<Node>> {
        let mut nodes = vec![self.expression(0)?];
        while self.eat(",") {
            nodes.push(self.expression(0)?);
        }
        self.expect(closing).map(|()| nodes)
    }

    fn object(&mut self) -> Result<Node> {
        let mut members = Vec::new();
        loop {
            let name = self.identifier()?;
            self.expect(":")?;
            members.push((name, self.expression(0)?));
            if !self.eat(",") {
                return self.expect("}").map(|()| Node::Object(members));
            }
        }
    }

    fn after_dot(&mut self, power: u8) -> Result<Node> {
        if self.eat("[") {
            self.list("]").map(Node::List)
        } else if self.eat("{") {
            self.object()
        } else if self.rest.starts_with(|it: char| it.is_ascii_alphabetic() || "_\"*".contains(it))
        {
            self.expression(power)
        } else {
            Err(self.unexpected("a name"))
        }
    }

    fn after_bracket(&mut self, bracket: &str, list: Node) -> Result<Node> {
        if bracket == "[]" {
            return self.projection(pipe(list, Node::Flatten), FLATTEN_POWER);
        }
        if bracket == "[?" {
            let filter = Node::Filter(self.expression(0)?.into());
            self.expect("]")?;
            return self.projection(pipe(list, filter), FILTER_POWER);
        }
        if self.eat("*") {
            self.expect("]")?;
            return self.projection(list, WILDCARD_POWER);
        }

        let mut numbers = vec![self.number()?];
        while numbers.len() < 3 && self.eat(":") {
            numbers.push(self.number()?);
        }
        self.expect("]")?;

        let bounds = match numbers[..] {
            [Some(index)] => return Ok(pipe(list, Node::Index(index))),
            [start, stop] => [start, stop, None],
            [start, stop, step] if step != Some(0) => [start, stop, step],
            _ => return Err("expected an index, or a slice whose step is not 0".into()),
        };
        self.projection(pipe(list, Node::Slice(bounds)), WILDCARD_POWER)
    }

    fn number(&mut self) -> Result<Option<i64>> {
        match self.take_while(|it| it.is_ascii_digit() || it == '-') {
            "" => Ok(None),
            digits => digits.parse().map(Some).map_err(|_| format!("{digits} is not an index")),
        }
    }

    /// Reads the expression that is applied to each item of `list`.
    fn projection(&mut self, list: Node, power: u8) -> Result<Node> {
        let each = match self.next_operator().filter(|it| it.1 >= PROJECTION_STOP) {
            None => Node::Current,
            Some((".", _)) => {
                self.take(1);
                self.after_dot(power)?
            }
            Some(_) => self.expression(power)?,
        };
        Ok(Node::Project(list.into(), each.into()))
    }
}
