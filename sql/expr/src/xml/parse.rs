//! Recursive-descent XPath parser. Error messages match MySQL's, which quote the text from the offending
//! token.

use super::{Arithmetic, Axis, Comparison, Expr, FUNCTIONS, Nodes};

/// Maximum nesting depth of parentheses, unary minus and predicates.
const DEPTH_MAX: usize = 100;
const SHOWN_MAX: usize = 128;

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
    ("self", Axis::Itself),
];
const KINDS: &[&str] = &["comment", "node", "processing-instruction", "text"];

struct Parser<'a> {
    text: &'a str,
    /// Offset of the next token.
    at: usize,
    /// The node set that `.` and relative paths start from.
    context: Nodes,
    in_predicate: bool,
    depth: usize,
}

type Result<T> = std::result::Result<T, String>;

/// Parses an XPath expression.
///
/// # Errors
///
/// Returns MySQL's error message for invalid or unsupported syntax.
pub fn parse(text: &str) -> Result<Expr> {
    let mut parser = Parser { text, at: 0, context: Nodes::Root, in_predicate: false, depth: 0 };
    parser.skip_blanks();
    let expr = parser.or()?;
    match parser.rest() {
        "" => Ok(expr),
        _ => parser.wrong(),
    }
}

fn step(from: Nodes, axis: Axis, name: &str) -> Nodes {
    Nodes::Step { from: Box::new(from), axis, name: name.to_owned() }
}

fn shown(text: &str) -> &str {
    text.char_indices().nth(SHOWN_MAX).map_or(text, |(end, _)| &text[..end])
}

impl<'a> Parser<'a> {
    fn rest(&self) -> &'a str {
        &self.text[self.at..]
    }

    fn skip_blanks(&mut self) {
        self.at += self.rest().len() - self.rest().trim_start().len();
    }

    fn wrong<T>(&self) -> Result<T> {
        Err(format!("XPATH syntax error: '{}'", shown(self.rest())))
    }

    fn take(&mut self, length: usize) -> &'a str {
        let taken = &self.rest()[..length];
        self.at += length;
        self.skip_blanks();
        taken
    }

    fn eat(&mut self, sign: &str) -> bool {
        let found = self.rest().starts_with(sign);
        if found {
            self.take(sign.len());
        }
        found
    }

    fn expect(&mut self, sign: &str) -> Result<()> {
        if self.eat(sign) { Ok(()) } else { self.wrong() }
    }

    /// Returns the length in bytes of the next name.
    fn name_length(&self) -> usize {
        let is_part = |(place, c): &(usize, char)| {
            c.is_alphabetic() || *c == '_' || (*place > 0 && (c.is_ascii_digit() || "-.".contains(*c)))
        };
        self.rest().char_indices().take_while(is_part).map(|(_, c)| c.len_utf8()).sum()
    }

    /// Consumes an operator keyword such as `and`.
    fn eat_word(&mut self, word: &str) -> bool {
        let found = &self.rest()[..self.name_length()] == word;
        if found {
            self.take(word.len());
        }
        found
    }

    fn or(&mut self) -> Result<Expr> {
        let mut left = self.and()?;
        while self.eat_word("or") {
            left = Expr::Or(Box::new(left), Box::new(self.and()?));
        }
        Ok(left)
    }

    fn and(&mut self) -> Result<Expr> {
        let mut left = self.equality()?;
        while self.eat_word("and") {
            left = Expr::And(Box::new(left), Box::new(self.equality()?));
        }
        Ok(left)
    }

    fn equality(&mut self) -> Result<Expr> {
        self.compared(Self::relation, &[("!=", Comparison::Unequal), ("=", Comparison::Equal)])
    }

    fn relation(&mut self) -> Result<Expr> {
        let operators = [
            ("<=", Comparison::LessOrEqual),
            (">=", Comparison::GreaterOrEqual),
            ("<", Comparison::Less),
            (">", Comparison::Greater),
        ];
        self.compared(Self::sum, &operators)
    }

    fn compared(
        &mut self,
        side: fn(&mut Self) -> Result<Expr>,
        operators: &[(&str, Comparison)],
    ) -> Result<Expr> {
        let mut left = side(self)?;
        loop {
            let operator = self.rest();
            let Some((_, comparison)) = operators.iter().find(|(sign, _)| self.eat(sign)) else {
                return Ok(left);
            };
            let right = side(self)?;
            if matches!((&left, &right), (Expr::Nodes(_), Expr::Nodes(_))) {
                let shown = shown(operator);
                return Err(format!("XPATH error: comparison of two nodesets is not supported: '{shown}'"));
            }
            left = Expr::Compare(*comparison, Box::new(left), Box::new(right));
        }
    }

    fn sum(&mut self) -> Result<Expr> {
        let mut left = self.product()?;
        loop {
            let operator = match self.rest().as_bytes().first() {
                Some(b'+') => Arithmetic::Add,
                Some(b'-') => Arithmetic::Subtract,
                _ => return Ok(left),
            };
            self.take(1);
            left = Expr::Calculate(operator, Box::new(left), Box::new(self.product()?));
        }
    }

    fn product(&mut self) -> Result<Expr> {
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
            left = Expr::Calculate(operator, Box::new(left), Box::new(self.signed()?));
        }
    }

    fn signed(&mut self) -> Result<Expr> {
        self.depth += 1;
        if self.depth > DEPTH_MAX {
            return self.wrong();
        }
        let expr = match self.eat("-") {
            true => Expr::Negate(Box::new(self.signed()?)),
            false => self.union()?,
        };
        self.depth -= 1;
        Ok(expr)
    }

    fn union(&mut self) -> Result<Expr> {
        let mut left = self.path()?;
        while self.rest().starts_with('|') {
            let Expr::Nodes(first) = left else { return self.wrong() };
            self.take(1);
            match self.path()? {
                Expr::Nodes(second) => left = Expr::Nodes(Nodes::Union(Box::new(first), Box::new(second))),
                _ => return self.wrong(),
            }
        }
        Ok(left)
    }

    fn path(&mut self) -> Result<Expr> {
        let Some(primary) = self.primary()? else { return self.location().map(Expr::Nodes) };
        if !self.rest().starts_with('/') {
            return Ok(primary);
        }
        let Expr::Nodes(from) = primary else { return self.wrong() };
        self.take(1);
        let from = if self.eat("/") { step(from, Axis::DescendantOrSelf, "*") } else { from };
        self.steps(from).map(Expr::Nodes)
    }

    /// Parses a primary expression: a literal, variable, function call or parenthesized expression. Returns
    /// `None` for a location path.
    fn primary(&mut self) -> Result<Option<Expr>> {
        let Some(first) = self.rest().bytes().next() else { return self.wrong() };
        Ok(Some(match first {
            b'(' => {
                self.take(1);
                let expr = self.or()?;
                self.expect(")")?;
                expr
            }
            b'$' => self.variable()?,
            quote @ (b'"' | b'\'') => {
                let Some(length) = self.rest()[1..].find(char::from(quote)) else { return self.wrong() };
                let quoted = self.take(length + 2);
                Expr::Text(quoted[1..=length].to_owned())
            }
            b'0'..=b'9' => {
                let digits = |text: &str| text.bytes().take_while(u8::is_ascii_digit).count();
                let mut length = digits(self.rest());
                if self.rest()[length..].starts_with('.') {
                    length += 1 + digits(&self.rest()[length + 1..]);
                }
                Expr::Number(self.take(length).parse().unwrap_or_default())
            }
            _ => return self.call(),
        }))
    }

    fn variable(&mut self) -> Result<Expr> {
        let start = self.rest();
        let name = start.strip_prefix("$@").map(|name| {
            let is_part = |c: &char| c.is_alphanumeric() || matches!(c, '_' | '$' | '.' | '-');
            name.chars().take_while(is_part).map(char::len_utf8).sum::<usize>()
        });
        match name {
            Some(length) if length > 0 => Ok(Expr::Variable(self.take(length + 2)[2..].to_owned())),
            _ => Err(format!("Unknown XPATH variable at: '{}'", shown(start))),
        }
    }

    fn call(&mut self) -> Result<Option<Expr>> {
        let length = self.name_length();
        let is_call = self.rest()[length..].trim_start().starts_with('(');
        let known = FUNCTIONS.iter().find(|(name, ..)| *name == &self.rest()[..length]);
        let Some((name, least, most)) = known.filter(|_| is_call) else { return Ok(None) };
        self.take(length);
        self.take(1);
        let mut args = Vec::new();
        while args.len() < *most {
            if args.len() >= *least && self.rest().starts_with(')') {
                break;
            }
            if !args.is_empty() && !self.eat(",") {
                return self.wrong();
            }
            args.push(self.or()?);
        }
        self.expect(")")?;
        let fits = match *name {
            "position" | "last" => self.in_predicate,
            "count" | "sum" => matches!(args[..], [Expr::Nodes(_)]),
            _ => true,
        };
        if fits { Ok(Some(Expr::Call(name, args))) } else { self.wrong() }
    }

    fn location(&mut self) -> Result<Nodes> {
        if !self.eat("/") {
            return self.steps(self.context.clone());
        }
        if self.eat("/") {
            return self.steps(step(Nodes::Root, Axis::DescendantOrSelf, "*"));
        }
        let starts_step = self.rest().starts_with(['@', '.', '*']) || self.name_length() > 0;
        if starts_step { self.steps(Nodes::Root) } else { Ok(Nodes::Root) }
    }

    fn steps(&mut self, mut from: Nodes) -> Result<Nodes> {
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

    fn step(&mut self, from: Nodes) -> Result<Nodes> {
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
            let Some((_, named)) = AXES.iter().find(|(name, _)| *name == word) else { return self.wrong() };
            axis = *named;
            self.take(length + 2);
        }
        let mut nodes = self.named(from, axis)?;
        while self.eat("[") {
            let outer = std::mem::replace(&mut self.context, Nodes::Context);
            let was_inside = std::mem::replace(&mut self.in_predicate, true);
            let condition = self.or()?;
            self.expect("]")?;
            (self.context, self.in_predicate) = (outer, was_inside);
            nodes = match condition.is_truth() || matches!(condition, Expr::Nodes(_)) {
                true => Nodes::Where(Box::new(nodes), Box::new(condition)),
                false => Nodes::At(Box::new(nodes), Box::new(condition)),
            };
        }
        Ok(nodes)
    }

    fn named(&mut self, from: Nodes, axis: Axis) -> Result<Nodes> {
        if self.eat("*") {
            return Ok(step(from, axis, "*"));
        }
        let length = self.name_length();
        if length == 0 {
            return self.wrong();
        }
        if KINDS.contains(&&self.rest()[..length]) && self.rest()[length..].trim_start().starts_with('(') {
            self.take(length);
            self.take(1);
            self.expect(")")?;
            return Ok(from);
        }
        let start = self.at;
        self.at += length;
        if self.rest().starts_with(':') {
            self.at += 1;
            let local = self.name_length();
            if local == 0 {
                return self.wrong();
            }
            self.at += local;
        }
        let name = &self.text[start..self.at];
        self.skip_blanks();
        Ok(step(from, axis, name))
    }
}
