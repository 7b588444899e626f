//! Validates finished answers, where a grammar only approximates their schema.

use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicIsize, Ordering};

use jsonschema::{Keyword, ValidationError};
use serde_json::{Value, json};

use crate::GrammarError;
use crate::approximate::approximate;
use crate::subschemas::{Fields, below, each, target};

/// Keywords whose subschemas apply to the same value.
const IN_PLACE: [&str; 10] =
    ["$ref", "allOf", "anyOf", "dependencies", "dependentSchemas", "else", "if", "not", "oneOf", "then"];
/// Longest chain of subschemas for one value. The validator recurses along it, for each level of the answer.
const MAX_IN_PLACE: usize = 12;
/// Longest chain of subschemas, through references; compilers recurse along it.
const MAX_NESTING: usize = 128;
/// Subschemas that one validation may apply: alternatives that recurse take exponential time.
const MAX_STEPS: isize = 1_000_000;
/// Steps that compiling a subschema counts for.
const COMPILE_STEPS: isize = 50;
/// Steps that an error counts for which the library may collect, since each takes memory.
const ERROR_STEPS: isize = 50;
const FUEL_KEYWORD: &str = "x-pomona-fuel";

/// Whether the lenient grammar of a schema allows answers that do not match it.
pub fn needs_validation(schema: &Value) -> bool {
    !approximate(schema, true).is_exact
}

/// Checks that answers can be validated against a schema.
///
/// # Errors
/// What is wrong with the schema.
pub fn check_validation(schema: &Value) -> Result<(), GrammarError> {
    let fuel = Fuel::full();
    compile(schema, &fuel)?;
    if fuel.0.load(Ordering::Relaxed) < MAX_STEPS / 2 {
        Err(refused(&format!("it has more than {} subschemas", MAX_STEPS / 2 / COMPILE_STEPS)))
    } else {
        Ok(())
    }
}

/// Validates an answer.
///
/// # Errors
/// It is no JSON, does not match, or takes too long to validate.
pub fn validate(schema: &Value, answer: &str) -> Result<(), GrammarError> {
    let answer: Value = serde_json::from_str(answer).map_err(|error| refused(&error))?;
    let fuel = Fuel::full();
    let validator = compile(schema, &fuel)?;
    let is_valid = validator.is_valid(&answer);
    if fuel.is_spent() {
        return Err(refused(&"it takes too long to validate"));
    }
    if is_valid {
        return Ok(());
    }

    let explained = catch_unwind(AssertUnwindSafe(|| validator.validate(&answer).err()));
    let error = explained.ok().flatten().filter(|_| !fuel.is_spent());
    Err(match error {
        Some(error) => {
            let keyword = error.schema_path().as_str().rsplit('/').next().unwrap_or_default();
            refused(&format!("`#{}` violates `{keyword}`", error.instance_path()))
        }
        None => refused(&"it violates the schema"),
    })
}

fn refused(why: &impl ToString) -> GrammarError {
    GrammarError::Grammar(why.to_string().chars().take(300).collect())
}

fn compile(schema: &Value, fuel: &Fuel) -> Result<jsonschema::Validator, GrammarError> {
    Chains::check(schema)?;
    let metered = metered(schema);
    let fuel = fuel.clone();
    let options = jsonschema::options().should_validate_formats(false);
    let options = options.with_keyword(FUEL_KEYWORD, move |_: &Fields, counts: &Value, _| {
        fuel.0.fetch_sub(COMPILE_STEPS, Ordering::Relaxed);
        let [steps, names] =
            [0, 1].map(|at| counts[at].as_u64().unwrap_or(1).clamp(1, MAX_STEPS as u64) as isize);
        Ok(Box::new(Meter { fuel: fuel.clone(), steps, names }) as Box<dyn for<'i> Keyword<'i>>)
    });
    let built = options.build(&metered);
    built.map_err(|error| refused(&format!("it is not a valid schema: {error}")))
}

/// The schema with fuel in each subschema. It lies below an unknown keyword, which the library does not validate against
/// the meta-schema: that validator is static, and grows with each new path.
fn metered(schema: &Value) -> Value {
    let mut inner = schema.clone();
    each(&mut inner, &mut |fields| {
        fields.retain(|keyword, _| !["$schema", "$id", "id"].contains(&keyword.as_str()));
        // Up to draft 4 an exclusive bound is a flag.
        for (flag, bound) in [("exclusiveMinimum", "minimum"), ("exclusiveMaximum", "maximum")] {
            if fields.get(flag).is_some_and(Value::is_boolean)
                && fields.shift_remove(flag) == Some(Value::Bool(true))
                && let Some(bound) = fields.shift_remove(bound)
            {
                fields.insert(flag.to_owned(), bound);
            }
        }
        add_meter(fields);
        if let Some(Value::String(reference)) = fields.get_mut("$ref") {
            *reference = reference.replacen('#', "#/x-schema", 1);
        }
    });
    json!({ "$ref": "#/x-schema", "x-schema": inner })
}

/// The library runs a custom keyword last, but `allOf` before references and alternatives. An alternative may fail before
/// its own meter, so each is charged here.
fn add_meter(fields: &mut Fields) {
    let is_meter = fields.len() == 1 && fields.contains_key(FUEL_KEYWORD);
    if is_meter {
        return;
    }

    let alternatives = ["anyOf", "oneOf"].into_iter().filter_map(|keyword| fields.get(keyword)?.as_array());
    let steps = 1 + alternatives.map(Vec::len).sum::<usize>();
    let dependent = ["dependencies", "dependentRequired"]
        .into_iter()
        .filter_map(|keyword| fields.get(keyword)?.as_object());
    let lists = dependent.flat_map(Fields::values).chain(fields.get("required"));
    let names: usize = lists.filter_map(Value::as_array).map(Vec::len).sum();

    if let Value::Array(all) = fields.entry("allOf").or_insert(json!([])) {
        all.push(json!({ FUEL_KEYWORD: [steps, names] }));
    }
}

/// The steps that are left to one validation.
#[derive(Clone)]
struct Fuel(Arc<AtomicIsize>);

impl Fuel {
    fn full() -> Self {
        Self(Arc::new(AtomicIsize::new(MAX_STEPS)))
    }

    fn is_spent(&self) -> bool {
        self.0.load(Ordering::Relaxed) < 0
    }
}

/// A keyword of each subschema that fails once the fuel is used up.
struct Meter {
    fuel: Fuel,
    steps: isize,
    /// Properties that the subschema may miss, each with an error of its own.
    names: isize,
}

impl<'i> Keyword<'i> for Meter {
    /// The library collects the errors of all alternatives, and goes on after a failed meter. Only unwinding ends that.
    fn validate(&self, instance: &'i Value) -> Result<(), ValidationError<'i>> {
        let children = match instance {
            Value::Array(items) => items.len(),
            Value::Object(fields) => fields.len(),
            _ => 0,
        };

        self.fuel.0.fetch_sub(ERROR_STEPS * (self.steps + self.names + children as isize), Ordering::Relaxed);
        if self.fuel.is_spent() {
            resume_unwind(Box::new(()));
        }
        Ok(())
    }

    fn is_valid(&self, _: &'i Value) -> bool {
        self.fuel.0.fetch_sub(self.steps, Ordering::Relaxed) >= self.steps
    }
}

/// Refuses schemas on which the validator would overflow its stack.
struct Chains<'a> {
    root: &'a Value,
    /// Longest chain in place from each subschema that was reached.
    in_place: BTreeMap<*const Value, usize>,
    entered: BTreeSet<*const Value>,
}

impl<'a> Chains<'a> {
    fn check(root: &'a Value) -> Result<(), GrammarError> {
        let mut chains = Self { root, in_place: BTreeMap::new(), entered: BTreeSet::new() };
        chains.enter(root, 0)
    }

    fn enter(&mut self, schema: &'a Value, depth: usize) -> Result<(), GrammarError> {
        if !schema.is_object() || !self.entered.insert(schema) {
            return Ok(());
        }
        if depth > MAX_NESTING {
            return Err(refused(&format!("it nests more than {MAX_NESTING} schemas")));
        }
        self.chain(schema, 0)?;
        for (_, child) in self.children(schema)? {
            self.enter(child, depth + 1)?;
        }
        Ok(())
    }

    /// Length of the longest chain in place from `schema`, which is reached after `before` links.
    fn chain(&mut self, schema: &'a Value, before: usize) -> Result<usize, GrammarError> {
        let known = self.in_place.get(&std::ptr::from_ref(schema)).copied();
        if before + known.unwrap_or(0) > MAX_IN_PLACE {
            let why =
                format!("a reference is circular, or more than {MAX_IN_PLACE} schemas nest for one value");
            return Err(refused(&why));
        }
        if let Some(known) = known {
            return Ok(known);
        }
        let mut longest = 0;
        for (keyword, child) in self.children(schema)? {
            if IN_PLACE.contains(&keyword) {
                longest = longest.max(1 + self.chain(child, before + 1)?);
            }
        }
        self.in_place.insert(schema, longest);
        Ok(longest)
    }

    /// Subschemas by keyword. Only references that are pointers from the root can be followed here.
    fn children(&self, schema: &'a Value) -> Result<Vec<(&'a str, &'a Value)>, GrammarError> {
        let is_base = |id: &str| !id.starts_with('#') && !std::ptr::eq(schema, self.root);
        let mut children = Vec::new();
        for (keyword, value) in schema.as_object().into_iter().flatten() {
            match (keyword.as_str(), value.as_str()) {
                ("$ref", Some(reference)) => {
                    let missing = || refused(&format!("`{reference}` does not resolve within the schema"));
                    children.push(("$ref", target(self.root, reference).ok_or_else(missing)?));
                }
                ("$dynamicRef" | "$recursiveRef" | "unevaluatedItems" | "unevaluatedProperties", _) => {
                    return Err(refused(&format!("`{keyword}` is not supported")));
                }
                ("oneOf", _) if value.as_array().is_some_and(Vec::is_empty) => {
                    return Err(refused(&"`oneOf` is empty"));
                }
                ("$id" | "id", Some(id)) if is_base(id) && has_reference(schema) => {
                    return Err(refused(&"references below a nested `$id` are not supported"));
                }
                (keyword, _) => children.extend(below(keyword, value).into_iter().map(|one| (keyword, one))),
            }
        }
        Ok(children)
    }
}

fn has_reference(value: &Value) -> bool {
    match value {
        Value::Object(fields) => fields.contains_key("$ref") || fields.values().any(has_reference),
        Value::Array(items) => items.iter().any(has_reference),
        _ => false,
    }
}
