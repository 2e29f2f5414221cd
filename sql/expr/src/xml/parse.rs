//! Recursive-descent XPath parser. Error messages match MySQL's, which quote the text from the offending
//! token.

use super::{Arithmetic, Axis, Comparison, FUNCTIONS, NodeSetExpr, XPathExpr};

/// Maximum nesting depth of parentheses, unary minus and predicates.
const DEPTH_MAX: usize = 100;
/// Maximum number of operands and steps. A chain of them is a tree of that depth.
const OPERANDS_MAX: usize = 2000;
const ERROR_CONTEXT_CHARS_MAX: usize = 128;

const AXES: &[(&str, Axis)] = &[
    ("ancestor", Axis::Ancestor),
    ("ancestor-or-self", Axis::AncestorOrSelf),
    ("attribute", Axis::Attribute),
    ("child", Axis::Child),
    ("descendant", Axis::Descendant),
    ("descendant-or-self", Axis::DescendantOrSelf),
    ("following", Axis::Child),
    ("following-sibling", Axis::Child),
    ("namespace", Axis::Child),
    ("parent", Axis::Parent),
    ("preceding", Axis::Child),
    ("preceding-sibling", Axis::Child),
    ("self", Axis::SelfNode),
];
const NODE_TYPES: &[&str] = &["comment", "node", "processing-instruction", "text"];

struct XPathParser<'a> {
    text: &'a str,
    /// Offset of the next token.
    pos: usize,
    /// The node set that `.` and relative paths start from.
    context: NodeSetExpr,
    in_predicate: bool,
    depth: usize,
    /// Number of operands and steps so far.
    operands: usize,
}

type Result<T> = std::result::Result<T, String>;

/// Parses an XPath expression.
///
/// # Errors
///
/// Returns MySQL's error message for invalid or unsupported syntax.
pub fn parse(text: &str) -> Result<XPathExpr> {
    let mut parser =
        XPathParser { text, pos: 0, context: NodeSetExpr::Root, in_predicate: false, depth: 0, operands: 0 };
    parser.skip_whitespace();
    let expr = parser.or()?;
    match parser.rest() {
        "" => Ok(expr),
        _ => parser.syntax_error(),
    }
}

fn step(from: NodeSetExpr, axis: Axis, name: &str) -> NodeSetExpr {
    NodeSetExpr::Step { from: Box::new(from), axis, name: name.to_owned() }
}

fn error_context(text: &str) -> &str {
    text.char_indices().nth(ERROR_CONTEXT_CHARS_MAX).map_or(text, |(end, _)| &text[..end])
}

impl<'a> XPathParser<'a> {
    fn rest(&self) -> &'a str {
        &self.text[self.pos..]
    }

    fn skip_whitespace(&mut self) {
        self.pos += self.rest().len() - self.rest().trim_start().len();
    }

    fn syntax_error<T>(&self) -> Result<T> {
        Err(format!("XPATH syntax error: '{}'", error_context(self.rest())))
    }

    fn take(&mut self, length: usize) -> &'a str {
        let token = &self.rest()[..length];
        self.pos += length;
        self.skip_whitespace();
        token
    }

    fn eat(&mut self, symbol: &str) -> bool {
        let is_match = self.rest().starts_with(symbol);
        if is_match {
            self.take(symbol.len());
        }
        is_match
    }

    fn expect(&mut self, symbol: &str) -> Result<()> {
        if self.eat(symbol) { Ok(()) } else { self.syntax_error() }
    }

    /// Returns the length in bytes of the next name.
    fn name_length(&self) -> usize {
        let is_part = |(offset, c): &(usize, char)| {
            c.is_alphabetic() || *c == '_' || (*offset > 0 && (c.is_ascii_digit() || "-.".contains(*c)))
        };
        self.rest().char_indices().take_while(is_part).map(|(_, c)| c.len_utf8()).sum()
    }

    /// Consumes an operator keyword such as `and`.
    fn eat_word(&mut self, word: &str) -> bool {
        let is_match = &self.rest()[..self.name_length()] == word;
        if is_match {
            self.take(word.len());
        }
        is_match
    }

    fn or(&mut self) -> Result<XPathExpr> {
        let mut left = self.and()?;
        while self.eat_word("or") {
            left = XPathExpr::Or(Box::new(left), Box::new(self.and()?));
        }
        Ok(left)
    }

    fn and(&mut self) -> Result<XPathExpr> {
        let mut left = self.equality()?;
        while self.eat_word("and") {
            left = XPathExpr::And(Box::new(left), Box::new(self.equality()?));
        }
        Ok(left)
    }

    fn equality(&mut self) -> Result<XPathExpr> {
        self.comparison_chain(Self::relation, &[("!=", Comparison::NotEqual), ("=", Comparison::Equal)])
    }

    fn relation(&mut self) -> Result<XPathExpr> {
        let operators = [
            ("<=", Comparison::LessOrEqual),
            (">=", Comparison::GreaterOrEqual),
            ("<", Comparison::Less),
            (">", Comparison::Greater),
        ];
        self.comparison_chain(Self::sum, &operators)
    }

    fn comparison_chain(
        &mut self,
        operand: fn(&mut Self) -> Result<XPathExpr>,
        operators: &[(&str, Comparison)],
    ) -> Result<XPathExpr> {
        let mut left = operand(self)?;
        loop {
            let operator = self.rest();
            let Some((_, comparison)) = operators.iter().find(|(sign, _)| self.eat(sign)) else {
                return Ok(left);
            };
            let right = operand(self)?;
            if matches!((&left, &right), (XPathExpr::Nodes(_), XPathExpr::Nodes(_))) {
                let excerpt = error_context(operator);
                return Err(format!("XPATH error: comparison of two nodesets is not supported: '{excerpt}'"));
            }
            left = XPathExpr::Compare(*comparison, Box::new(left), Box::new(right));
        }
    }

    fn sum(&mut self) -> Result<XPathExpr> {
        let mut left = self.product()?;
        loop {
            let operator = match self.rest().as_bytes().first() {
                Some(b'+') => Arithmetic::Add,
                Some(b'-') => Arithmetic::Subtract,
                _ => return Ok(left),
            };
            self.take(1);
            left = XPathExpr::Calculate(operator, Box::new(left), Box::new(self.product()?));
        }
    }

    fn product(&mut self) -> Result<XPathExpr> {
        let mut left = self.signed()?;
        loop {
            let operator = if self.eat("*") {
                Arithmetic::Multiply
            } else if self.eat_word("div") {
                Arithmetic::Divide
            } else if self.eat_word("mod") {
                Arithmetic::Modulo
            } else {
                return Ok(left);
            };
            left = XPathExpr::Calculate(operator, Box::new(left), Box::new(self.signed()?));
        }
    }

    fn signed(&mut self) -> Result<XPathExpr> {
        self.depth += 1;
        if self.depth > DEPTH_MAX {
            return self.syntax_error();
        }
        let expr = if self.eat("-") { XPathExpr::Negate(Box::new(self.signed()?)) } else { self.union()? };
        self.depth -= 1;
        Ok(expr)
    }

    fn union(&mut self) -> Result<XPathExpr> {
        let mut left = self.path()?;
        while self.rest().starts_with('|') {
            let XPathExpr::Nodes(first) = left else { return self.syntax_error() };
            self.take(1);
            match self.path()? {
                XPathExpr::Nodes(second) => {
                    left = XPathExpr::Nodes(NodeSetExpr::Union(Box::new(first), Box::new(second)))
                }
                _ => return self.syntax_error(),
            }
        }
        Ok(left)
    }

    fn count_operand(&mut self) -> Result<()> {
        self.operands += 1;
        if self.operands > OPERANDS_MAX { self.syntax_error() } else { Ok(()) }
    }

    fn path(&mut self) -> Result<XPathExpr> {
        self.count_operand()?;
        let Some(primary) = self.primary()? else { return self.location().map(XPathExpr::Nodes) };
        if !self.rest().starts_with('/') {
            return Ok(primary);
        }
        let XPathExpr::Nodes(from) = primary else { return self.syntax_error() };
        self.take(1);
        let from = if self.eat("/") { step(from, Axis::DescendantOrSelf, "*") } else { from };
        self.steps(from).map(XPathExpr::Nodes)
    }

    /// Parses a primary expression: a literal, variable, function call or parenthesized expression. Returns
    /// `None` for a location path.
    fn primary(&mut self) -> Result<Option<XPathExpr>> {
        let Some(first) = self.rest().bytes().next() else { return self.syntax_error() };
        Ok(Some(match first {
            b'(' => {
                self.take(1);
                let expr = self.or()?;
                self.expect(")")?;
                expr
            }
            b'$' => self.variable()?,
            quote @ (b'"' | b'\'') => {
                let Some(length) = self.rest()[1..].find(char::from(quote)) else {
                    return self.syntax_error();
                };
                let quoted = self.take(length + 2);
                XPathExpr::Text(quoted[1..=length].to_owned())
            }
            b'0'..=b'9' => {
                let digits = |text: &str| text.bytes().take_while(u8::is_ascii_digit).count();
                let mut length = digits(self.rest());
                if self.rest()[length..].starts_with('.') {
                    length += 1 + digits(&self.rest()[length + 1..]);
                }
                XPathExpr::Number(self.take(length).parse().unwrap_or_default())
            }
            _ => return self.call(),
        }))
    }

    fn variable(&mut self) -> Result<XPathExpr> {
        let start = self.rest();
        let name = start.strip_prefix("$@").map(|name| {
            let is_part = |c: &char| c.is_alphanumeric() || matches!(c, '_' | '$' | '.' | '-');
            name.chars().take_while(is_part).map(char::len_utf8).sum::<usize>()
        });
        match name {
            Some(length) if length > 0 => Ok(XPathExpr::Variable(self.take(length + 2)[2..].to_owned())),
            _ => Err(format!("Unknown XPATH variable at: '{}'", error_context(start))),
        }
    }

    fn call(&mut self) -> Result<Option<XPathExpr>> {
        let length = self.name_length();
        let is_call = self.rest()[length..].trim_start().starts_with('(');
        let function = FUNCTIONS.iter().find(|(name, ..)| *name == &self.rest()[..length]);
        let Some((name, min_args, max_args)) = function.filter(|_| is_call) else { return Ok(None) };
        self.take(length);
        self.take(1);
        let mut args = Vec::new();
        while args.len() < *max_args {
            if args.len() >= *min_args && self.rest().starts_with(')') {
                break;
            }
            if !args.is_empty() && !self.eat(",") {
                return self.syntax_error();
            }
            args.push(self.or()?);
        }
        self.expect(")")?;
        let fits = match *name {
            "position" | "last" => self.in_predicate,
            "count" | "sum" => matches!(args[..], [XPathExpr::Nodes(_)]),
            _ => true,
        };
        if fits { Ok(Some(XPathExpr::Call(name, args))) } else { self.syntax_error() }
    }

    fn location(&mut self) -> Result<NodeSetExpr> {
        if !self.eat("/") {
            return self.steps(self.context.clone());
        }
        if self.eat("/") {
            return self.steps(step(NodeSetExpr::Root, Axis::DescendantOrSelf, "*"));
        }
        let starts_step = self.rest().starts_with(['@', '.', '*']) || self.name_length() > 0;
        if starts_step { self.steps(NodeSetExpr::Root) } else { Ok(NodeSetExpr::Root) }
    }

    fn steps(&mut self, mut from: NodeSetExpr) -> Result<NodeSetExpr> {
        loop {
            from = self.step(from)?;
            if !self.eat("/") {
                return Ok(from);
            }
            if self.eat("/") {
                from = step(from, Axis::DescendantOrSelf, "*");
            }
        }
    }

    fn step(&mut self, from: NodeSetExpr) -> Result<NodeSetExpr> {
        self.count_operand()?;
        if self.eat("..") {
            return Ok(step(from, Axis::Parent, "*"));
        }
        if self.eat(".") {
            return Ok(from);
        }
        let mut axis = if self.eat("@") { Axis::Attribute } else { Axis::Child };
        let length = self.name_length();
        if axis == Axis::Child && self.rest()[length..].starts_with("::") {
            let word = &self.rest()[..length];
            let Some((_, named)) = AXES.iter().find(|(name, _)| *name == word) else {
                return self.syntax_error();
            };
            axis = *named;
            self.take(length + 2);
        }
        let mut nodes = self.node_test(from, axis)?;
        while self.eat("[") {
            let outer = std::mem::replace(&mut self.context, NodeSetExpr::Context);
            let was_inside = std::mem::replace(&mut self.in_predicate, true);
            let condition = self.or()?;
            self.expect("]")?;
            self.context = outer;
            self.in_predicate = was_inside;
            nodes = if condition.is_boolean() || matches!(condition, XPathExpr::Nodes(_)) {
                NodeSetExpr::Where(Box::new(nodes), Box::new(condition))
            } else {
                NodeSetExpr::At(Box::new(nodes), Box::new(condition))
            };
        }
        Ok(nodes)
    }

    fn node_test(&mut self, from: NodeSetExpr, axis: Axis) -> Result<NodeSetExpr> {
        if self.eat("*") {
            return Ok(step(from, axis, "*"));
        }
        let length = self.name_length();
        if length == 0 {
            return self.syntax_error();
        }
        if NODE_TYPES.contains(&&self.rest()[..length]) && self.rest()[length..].trim_start().starts_with('(')
        {
            self.take(length);
            self.take(1);
            self.expect(")")?;
            return Ok(from);
        }
        let start = self.pos;
        self.pos += length;
        if self.rest().starts_with(':') {
            self.pos += 1;
            let local = self.name_length();
            if local == 0 {
                return self.syntax_error();
            }
            self.pos += local;
        }
        let name = &self.text[start..self.pos];
        self.skip_whitespace();
        Ok(step(from, axis, name))
    }
}
