//! llama.cpp's `POST /infill`, which llama.vim and llama.vscode call.

mod answer;
mod request;

pub(crate) use answer::InfillFormat;
pub(crate) use request::parse;
