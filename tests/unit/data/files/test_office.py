"""Notebooks, Word documents and PDFs are read as their text."""

import importlib.util
import json
import zipfile

import pytest

from swarm.config import SourceConfig
from swarm.data.files.office import documents
from swarm.data.sources.file_samples import read_samples
from swarm.errors import ConfigError


def text_of(path):
    (sample,) = read_samples(path, path.name, SourceConfig(files=["x"]))
    return sample.text


def write_docx(path, texts=("One.", "Caf\u00e9.")):
    paragraphs = "".join(f"<w:p><w:r><w:t>{text}</w:t></w:r></w:p>" for text in texts)
    namespace = "http://schemas.openxmlformats.org/wordprocessingml/2006/main"
    with zipfile.ZipFile(path, "w") as archive:
        body = f'<w:document xmlns:w="{namespace}"><w:body>{paragraphs}</w:body></w:document>'
        archive.writestr("word/document.xml", body)
    return path


def write_pdf(path, drawn):
    """PDFium finds the objects without a table of their offsets."""
    objects = [
        b"<< /Type /Catalog /Pages 2 0 R >>",
        b"<< /Type /Pages /Kids [3 0 R] /Count 1 >>",
        b"<< /Type /Page /MediaBox [0 0 200 200] /Contents 4 0 R /Resources << /Font << /F 5 0 R >> >> >>",
        b"<< /Length %d >> stream\n%s\nendstream" % (len(drawn), drawn),
        b"<< /Type /Font /Subtype /Type1 /BaseFont /Helvetica >>",
    ]
    body = b"".join(b"%d 0 obj %s endobj\n" % pair for pair in enumerate(objects, 1))
    path.write_bytes(b"%PDF-1.4\n" + body + b"trailer << /Root 1 0 R >>\n%%EOF")
    return path


def test_a_notebook_is_the_sources_of_its_cells(tmp_path):
    cells = [{"source": ["# Title\n", "Words."]}, {"source": "x = 1", "outputs": [{"data": {"image/png": "iVBOR"}}]}]
    (tmp_path / "a.ipynb").write_text(json.dumps({"cells": cells}))
    assert text_of(tmp_path / "a.ipynb") == "# Title\nWords.\n\nx = 1"


def test_a_word_document_is_its_paragraphs(tmp_path, monkeypatch):
    assert text_of(write_docx(tmp_path / "a.docx")) == "One.\n\nCaf\u00e9."
    monkeypatch.setattr(documents, "MAX_DOCX_XML_BYTES", 100)
    with pytest.raises(ConfigError, match="larger than the limit"):
        text_of(write_docx(tmp_path / "b.docx"))


def test_formulas_and_footnotes_are_text_and_the_rest_is_reported(tmp_path):
    def run(text, kind="m"):
        return f"<{kind}:r><{kind}:t>{text}</{kind}:t></{kind}:r>"

    spaces = (
        'xmlns:w="http://schemas.openxmlformats.org/wordprocessingml/2006/main" '
        'xmlns:m="http://schemas.openxmlformats.org/officeDocument/2006/math"'
    )
    square = f"<m:sSup><m:e>{run('x')}</m:e><m:sup>{run('2')}</m:sup></m:sSup>"
    root = f"<m:rad><m:deg/><m:e>{run('y')}</m:e></m:rad>"
    fraction = f"<m:f><m:num>{square}{run('+1')}</m:num><m:den>{root}</m:den></m:f>"
    with zipfile.ZipFile(path := tmp_path / "a.docx", "w") as archive:
        paragraph = f"<w:p>{run('It is ', 'w')}<m:oMath>{fraction}</m:oMath>{run('.', 'w')}</w:p>"
        archive.writestr("word/document.xml", f"<w:document {spaces}><w:body>{paragraph}</w:body></w:document>")
        note = f'<w:footnote w:id="1"><w:p>{run("A note.", "w")}</w:p></w:footnote>'
        archive.writestr("word/footnotes.xml", f"<w:footnotes {spaces}>{note}</w:footnotes>")
        archive.writestr("word/media/image1.png", b"")
    notes = []
    assert documents.extract_text(path, notes.append) == "It is (x^2+1)/(sqrt(y)).\n\nA note."
    assert notes == ["the pictures, charts and embedded objects of Word documents are left out"]


def test_a_line_break_within_a_paragraph_separates_words(tmp_path):
    path = write_docx(tmp_path / "a.docx", texts=["Dear Zoe,</w:t><w:br/><w:t>thanks</w:t><w:cr/><w:t>Ada"])
    assert documents.extract_text(path) == "Dear Zoe,\nthanks\nAda"


def test_a_pdf_is_its_text_and_a_scan_is_named(tmp_path):
    assert text_of(write_pdf(tmp_path / "a.pdf", b"BT /F 12 Tf (Dear Zoe) Tj ET")) == "Dear Zoe"
    with pytest.raises(ConfigError, match="has no text"):
        text_of(write_pdf(tmp_path / "scan.pdf", b""))


@pytest.mark.parametrize(("name", "package"), [("a.pdf", "pypdfium2"), ("a.docx", "mammoth"), ("a.xlsx", "openpyxl")])
def test_a_missing_library_is_named_with_its_command(name, package, tmp_path, monkeypatch):
    (tmp_path / name).write_bytes(b"x")
    monkeypatch.setattr(importlib.util, "find_spec", lambda name: None)
    with pytest.raises(ConfigError, match=f"pip install .*{package}"):
        text_of(tmp_path / name)
