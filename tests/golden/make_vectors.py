"""Prints texts, and what sentence-transformers computes for them with models of the hub, as JSON.

usage: python3 tests/golden/make_vectors.py
"""

import json
import sys

from sentence_transformers import CrossEncoder, SentenceTransformer

EMBEDDERS = [
    "sentence-transformers/all-MiniLM-L6-v2",
    "intfloat/e5-small-v2",
    "sentence-transformers/all-mpnet-base-v2",
]
RERANKERS = ["cross-encoder/ms-marco-MiniLM-L6-v2"]
QUERY = "How do I read a file line by line in Python?"
DOCUMENTS = [
    "with open(path) as file:\n    for line in file:\n        print(line.rstrip())",
    "file",
    "A BufReader yields the lines of a file in Rust, each as a Result.",
    "Pythons are large snakes that live in Africa, Asia and Australia.",
    "Die Größe der Datei wird in Bytes angegeben, naïve café, 文件 🙂.",
    "SELECT name, count(*) FROM files GROUP BY name ORDER BY 2 DESC;",
    "Knead the dough, let it rise for an hour, and bake it until it is brown. " * 11,
    "Iterating over a file object in Python reads one line at a time, so memory stays small. " * 5,
    "  The train leaves at 7:45 from platform 9.  ",
]

vectors = {
    name: SentenceTransformer(name, device="cpu").encode([QUERY, *DOCUMENTS]).tolist() for name in EMBEDDERS
}
pairs = [(QUERY, document) for document in DOCUMENTS]
scores = {name: CrossEncoder(name, device="cpu").predict(pairs).tolist() for name in RERANKERS}
json.dump({"query": QUERY, "documents": DOCUMENTS, "vectors": vectors, "scores": scores}, sys.stdout)
