//! An amount of money whose decimal mark is not known yet.

const MAX_AMOUNT: f64 = 1e12;
const COMMON_CODES: &str = "AUD BRL CAD CHF CNY CZK DKK EUR GBP HKD INR JPY KRW NOK NZD PLN SEK SGD USD";

pub(super) struct Amount {
    pub(super) currency: Option<String>,
    digits: String,
    with_point: Option<f64>,
    with_comma: Option<f64>,
}

impl Amount {
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let digits = text
            .trim_matches(|sign: char| is_symbol(sign) || sign.is_ascii_uppercase() || sign.is_whitespace());
        let currency = text.replacen(digits, "", 1).trim().to_owned();
        let (with_point, with_comma) = (read(digits, '.'), read(digits, ','));
        if !(currency.len() == 3 || is_currency(&currency)) || with_point.or(with_comma).is_none() {
            return Err(format!("`{text}` is not a price such as 0.30"));
        }
        let currency = (!currency.is_empty()).then_some(currency);
        Ok(Self { currency, digits: digits.to_owned(), with_point, with_comma })
    }

    /// The only mark with which this is a number, if there is just one.
    pub(super) fn decimal_mark(&self) -> Option<char> {
        self.with_point.map(|_| '.').xor(self.with_comma.map(|_| ','))
    }

    /// `usual_mark` is that of the list's other amounts, and decides one like `1.400`.
    pub(super) fn value(&self, usual_mark: Option<char>) -> Result<f64, String> {
        let value = match self.decimal_mark().or(usual_mark) {
            Some('.') => self.with_point,
            Some(_) => self.with_comma,
            None => self.with_point.filter(|_| self.with_point == self.with_comma),
        };
        value.ok_or_else(|| {
            format!(
                "`{}` may have thousands or decimals: leave the separator out, or add a fourth decimal",
                self.digits
            )
        })
    }
}

fn is_symbol(sign: char) -> bool {
    "$€£¥₹".contains(sign)
}

/// Whether a word of a heading or a unit is a currency, where three capitals may as well be `MTH` or `VAT`.
pub(super) fn is_currency(word: &str) -> bool {
    word.chars().all(is_symbol) || COMMON_CODES.split(' ').any(|code| code == word)
}

fn read(text: &str, mark: char) -> Option<f64> {
    let (text, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
    let (whole, fraction) = text.split_once(mark).unwrap_or((text, "0"));
    let groups: Vec<&str> = whole.split(|sign: char| ".,'’".contains(sign) || sign.is_whitespace()).collect();
    let (first, thousands) = groups.split_first()?;
    let is_grouped = (1..=3).contains(&first.len())
        && !first.starts_with('0')
        && thousands.iter().all(|group| group.len() == 3);
    let whole = groups.concat();
    let has_digits = !text.is_empty()
        && !fraction.is_empty()
        && whole.bytes().chain(fraction.bytes()).all(|byte| byte.is_ascii_digit());
    let value = format!("{whole}.{fraction}e{exponent}").parse().ok()?;
    (has_digits && (thousands.is_empty() || is_grouped) && value < MAX_AMOUNT).then_some(value)
}
