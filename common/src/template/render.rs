//! Renders a parsed template within a budget.

use serde_json::Value;

use super::budget::{Budget, size};
use super::values::{is_true, text};
use super::{Block, Command, Error, Functions, Keyword, Node, Operand};

pub(super) struct Renderer<'a> {
    functions: Functions<'a>,
    budget: Budget,
    /// The variables in scope, at the positions that the parser has chosen.
    variables: Vec<Value>,
    out: String,
}

impl<'a> Renderer<'a> {
    pub(super) fn run(nodes: &[Node], data: &Value, functions: Functions<'a>, budget: Budget) -> Result<String, Error> {
        let mut renderer = Self { functions, budget, variables: vec![data.clone()], out: String::new() };
        renderer.nodes(nodes, data, [])?;
        Ok(renderer.out)
    }

    /// Renders nodes in a new scope, which starts with `variables`.
    fn nodes(&mut self, nodes: &[Node], dot: &Value, variables: impl IntoIterator<Item = Value>) -> Result<(), Error> {
        let scope = self.variables.len();
        self.variables.extend(variables);
        for node in nodes {
            match node {
                Node::Text(text) => {
                    self.budget.spend(text.len())?;
                    self.out.push_str(text);
                }
                Node::Print(pipeline) => {
                    let value = self.pipeline(pipeline, dot)?;
                    self.out.push_str(&text(&value));
                }
                Node::Declare(pipeline) => {
                    let value = self.pipeline(pipeline, dot)?;
                    self.variables.push(value);
                }
                Node::Assign(position, pipeline) => {
                    let value = self.pipeline(pipeline, dot)?;
                    if let Some(variable) = self.variables.get_mut(*position) {
                        *variable = value;
                    }
                }
                Node::Block(block) => self.block(block, dot)?,
            }
        }
        self.variables.truncate(scope);
        Ok(())
    }

    fn block(&mut self, block: &Block, dot: &Value) -> Result<(), Error> {
        let value = self.pipeline(&block.pipeline, dot)?;
        let declared = vec![value.clone(); block.variables];
        let items: Vec<(Value, Value)> = match (block.keyword, value) {
            (Keyword::If, value) if is_true(&value) => return self.nodes(&block.body, dot, declared),
            (Keyword::With, value) if is_true(&value) => return self.nodes(&block.body, &value, declared),
            (Keyword::If | Keyword::With, _) | (Keyword::Range, Value::Null) => Vec::new(),
            (Keyword::Range, Value::Array(items)) => (0_usize..).map(Value::from).zip(items).collect(),
            (Keyword::Range, Value::Object(members)) => {
                members.into_iter().map(|(key, value)| (key.into(), value)).collect()
            }
            (Keyword::Range, other) => return Err(Error::NoCollection(text(&other).into_owned())),
        };
        if items.is_empty() {
            return self.nodes(&block.otherwise, dot, declared);
        }
        items.into_iter().try_for_each(|(key, item)| {
            // A single variable is the item.
            let declared = [key, item.clone()].into_iter().skip(2_usize.saturating_sub(block.variables));
            self.nodes(&block.body, &item, declared)
        })
    }

    fn pipeline(&mut self, pipeline: &[Command], dot: &Value) -> Result<Value, Error> {
        let mut last = None;
        for (first, others) in pipeline.iter().filter_map(|command| command.split_first()) {
            let arguments = others.iter().map(|operand| self.operand(operand, &[], dot));
            let arguments: Vec<Value> = arguments.chain(last.map(Ok)).collect::<Result<_, _>>()?;
            last = Some(self.operand(first, &arguments, dot)?);
        }
        Ok(last.unwrap_or_default())
    }

    fn operand(&mut self, operand: &Operand, arguments: &[Value], dot: &Value) -> Result<Value, Error> {
        let value = match (operand, arguments) {
            (Operand::Builtin(builtin), _) => builtin.call(arguments, &mut self.budget)?,
            (Operand::Function(name), [Value::String(argument)]) => (self.functions)(name, argument)?.into(),
            (Operand::Function(name), _) => return Err(Error::Arguments((*name).to_owned())),
            (_, [_, ..]) => return Err(Error::NoFunction),
            (Operand::Literal(value), []) => value.clone(),
            (Operand::Dot(path), []) => field(dot, path)?,
            (Operand::Variable(position, path), []) => {
                field(self.variables.get(*position).unwrap_or(&Value::Null), path)?
            }
            (Operand::Nested(pipeline, path), []) => field(&self.pipeline(pipeline, dot)?, path)?,
        };
        self.budget.spend(size(&value))?;
        Ok(value)
    }
}

/// Gets a field. As in Go's JSON parser, the case of its name may differ.
fn field(mut value: &Value, path: &[String]) -> Result<Value, Error> {
    for name in path {
        let members = match value {
            Value::Object(members) => members,
            Value::Null => break,
            other => return Err(Error::NoObject { field: name.clone(), value: text(other).into_owned() }),
        };
        let similar = || members.iter().find(|(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, value)| value);
        value = members.get(name).or_else(similar).unwrap_or(&Value::Null);
    }
    Ok(value.clone())
}
