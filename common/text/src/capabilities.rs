//! What a model's chat template supports.

use crate::ModelText;

impl ModelText {
    /// Whether the model has a usable chat template. Any template can be given tools, if need be as text.
    pub fn can_chat(&self) -> bool {
        self.template.is_ok()
    }

    /// Whether answers may have reasoning.
    pub fn can_reason(&self) -> bool {
        let template = self.template.as_ref();
        template.is_ok_and(|template| template.reasoning.is_some() || template.channels().is_some())
    }
}
