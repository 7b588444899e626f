//! Variables of the environment for the keys of a file.

use serde_json::Value;

use super::Import;

impl Import<'_> {
    /// The variable that a key is in.
    pub(super) fn key(
        &mut self,
        at: &str,
        configured: Option<&Value>,
        usual: Option<&str>,
        hint: &str,
    ) -> Option<String> {
        match configured.and_then(Value::as_str) {
            Some(text) => match text.strip_prefix("os.environ/") {
                Some(variable) => Some(variable.to_owned()),
                None if ["", "none", "None", "sk-none", "EMPTY"].contains(&text) => None,
                None => {
                    let variable = self.variable(text, usual, hint);
                    self.changed.push(format!(
                        "{at}: its key is written in the file and was not copied: put it into the variable \
                         {variable}"
                    ));
                    Some(variable)
                }
            },
            None => usual.map(str::to_owned),
        }
    }

    /// A variable for a key that stands in the file: keys of two servers, or accounts, do not share one.
    fn variable(&mut self, key: &str, usual: Option<&str>, hint: &str) -> String {
        if let Some(variable) = self.variables.get(key) {
            return variable.clone();
        }
        let letter = |c: char| if c.is_ascii_alphanumeric() { c.to_ascii_uppercase() } else { '_' };
        let own = || format!("{}_API_KEY", hint.chars().map(letter).collect::<String>());
        let plain = usual.map_or_else(own, str::to_owned);
        let is_taken = |name: &String| self.variables.values().any(|taken| taken == name);
        let mut variable = plain.clone();
        for nth in 2..=self.variables.len() + 1 {
            if is_taken(&variable) {
                variable = format!("{plain}_{nth}");
            }
        }
        self.variables.insert(key.to_owned(), variable.clone());
        variable
    }
}
