"""Word documents and PDFs are read as their programs show them. A stored run goes on reading them as it did."""

import zipfile

import pytest

from swarm.data.files.office.documents import extract_text
from swarm.errors import ConfigError

STORED = ["shown_text", "hidden_text"]
SPACE = 'xmlns:w="http://schemas.openxmlformats.org/wordprocessingml/2006/main"'
STYLES = """
<w:style w:type="character" w:styleId="Secret"><w:rPr><w:vanish/></w:rPr></w:style>
<w:style w:type="character" w:styleId="Aside"><w:basedOn w:val="Secret"/></w:style>
<w:style w:type="paragraph" w:styleId="Key"><w:basedOn w:val="Key"/><w:rPr><w:vanish/></w:rPr></w:style>
<w:style w:type="character" w:styleId="Power"><w:rPr><w:vertAlign w:val="superscript"/></w:rPr></w:style>
<w:style w:type="paragraph" w:styleId="Step"><w:pPr><w:numPr><w:numId w:val="1"/></w:numPr></w:pPr></w:style>
"""
LEVELS = [("upperRoman", "%1."), ("lowerLetter", "%1.%2)"), ("bullet", "o")]
NUMBERING = """
<w:abstractNum w:abstractNumId="7">{}</w:abstractNum>
<w:num w:numId="1"><w:abstractNumId w:val="7"/></w:num>
<w:num w:numId="2"><w:abstractNumId w:val="7"/>
<w:lvlOverride w:ilvl="0"><w:startOverride w:val="9"/></w:lvlOverride></w:num>
""".format(
    "".join(
        f'<w:lvl w:ilvl="{level}"><w:start w:val="1"/><w:numFmt w:val="{style}"/><w:lvlText w:val="{label}"/></w:lvl>'
        for level, (style, label) in enumerate(LEVELS)
    )
)
HIDDEN = "<w:vanish/>"


def run(text, properties=""):
    return f'<w:r><w:rPr>{properties}</w:rPr><w:t xml:space="preserve">{text}</w:t></w:r>'


def up(text):
    return run(text, '<w:vertAlign w:val="superscript"/>')


def down(text):
    return run(text, '<w:vertAlign w:val="subscript"/>')


def styled(text, style, more=""):
    return run(text, f'<w:rStyle w:val="{style}"/>{more}')


def write_word(folder, paragraph, footnote=""):
    with zipfile.ZipFile(folder / "a.docx", "w") as archive:
        archive.writestr(
            "word/document.xml", f"<w:document {SPACE}><w:body><w:p>{paragraph}</w:p></w:body></w:document>"
        )
        archive.writestr("word/styles.xml", f"<w:styles {SPACE}>{STYLES}</w:styles>")
        archive.writestr("word/numbering.xml", f"<w:numbering {SPACE}>{NUMBERING}</w:numbering>")
        note = f'<w:footnote w:id="1"><w:p>{footnote}</w:p></w:footnote>'
        archive.writestr("word/footnotes.xml", f"<w:footnotes {SPACE}>{note}</w:footnotes>")
    return folder / "a.docx"


@pytest.mark.parametrize(
    ("paragraph", "shown", "stored"),
    [
        (run("3 x 10") + up("4") + run(" l"), "3 x 10⁴ l", "3 x 104 l"),
        (run("10") + up("-") + styled("3 ", "Power") + run("g"), "10⁻³ g", "10-3 g"),
        (run("2") + up("n") + up("+1"), "2^(n+1)", "2n+1"),
        (run("H") + down("2") + run("O, x") + down("i"), "H₂O, x_i", "H2O, xi"),
        (run("the 1") + up("st") + run(" Acme") + up("®"), "the 1st Acme®", "the 1st Acme®"),
        (run("Dear ") + f'<w:fldSimple w:instr="MERGEFIELD a">{run("Ada")}</w:fldSimple>', "Dear Ada", "Dear"),
        (f'<w:dir w:val="rtl">{run("שלום")}</w:dir>', "שלום", ""),
        (f"<w:r><w:ruby><w:rt>{run('やま')}</w:rt><w:rubyBase>{run('山')}</w:rubyBase></w:ruby></w:r>", "山", ""),
        (run("rail") + "<w:r><w:softHyphen/></w:r>" + run("way"), "railway", "rail\xadway"),
    ],
)
def test_a_word_document_has_its_visible_text(tmp_path, paragraph, shown, stored):
    path, notes = write_word(tmp_path, paragraph), []
    assert extract_text(path, notes.append) == shown and not notes
    assert extract_text(path, ignored_marks=STORED) == stored


@pytest.mark.parametrize(
    "paragraph",
    [
        run("Seen.") + run(" Not", HIDDEN),
        run("Seen.") + styled(" Not", "Aside"),
        styled("Seen.", "Secret", '<w:vanish w:val="0"/>') + f"<w:hyperlink>{run(' Not', HIDDEN)}</w:hyperlink>",
        run("Seen.") + '</w:p><w:p><w:pPr><w:pStyle w:val="Key"/></w:pPr>' + run("Not"),
    ],
)
def test_hidden_text_is_left_out_and_named(tmp_path, paragraph):
    path, notes = write_word(tmp_path, paragraph), []
    assert extract_text(path, notes.append) == "Seen." and notes == ["the hidden text of a.docx is left out"]
    assert "Not" in extract_text(path, ignored_marks=STORED)


def test_lists_and_headings_have_their_automatic_numbers(tmp_path):
    def item(number, level):
        return f'<w:numPr><w:ilvl w:val="{level}"/><w:numId w:val="{number}"/></w:numPr>'

    step = '<w:pStyle w:val="Step"/>'
    items = [step, item(1, 1), item(1, 2), item(1, 1), step + item(0, 0), step, item(1, 1), item(2, 0), item(2, 0)]
    path = write_word(tmp_path, "</w:p><w:p>".join(f"<w:pPr>{one}</w:pPr>{run('x')}" for one in items))
    labels = [line.removesuffix("x").strip() for line in extract_text(path).split("\n\n")]
    assert labels == ["I.", "I.a)", "", "I.b)", "", "II.", "II.a)", "IX.", "X."]
    assert set(extract_text(path, ignored_marks=STORED).split()) == {"x"}


def test_footnotes_follow_the_same_rules(tmp_path):
    moved = f"<w:moveFrom>{run(' Moved')}</w:moveFrom>"
    path = write_word(tmp_path, run("Text."), run("10") + up("6") + run(" Not", HIDDEN) + moved)
    assert extract_text(path) == "Text.\n\n10⁶"


def write_pages(folder, *pages):
    """Each page is (what is drawn, its lines). /I is a picture, and /X a form with that picture."""

    def stream(keys, content):
        return f"<< {keys} /Length {len(content)} >> stream\n{content}\nendstream"

    kids = " ".join(f"{6 + 2 * number} 0 R" for number in range(len(pages)))
    resources = "/Resources << /Font << /F 3 0 R >> /XObject << /I 4 0 R /X 5 0 R >> >>"
    objects = [
        "<< /Type /Catalog /Pages 2 0 R >>",
        f"<< /Type /Pages /Kids [{kids}] /Count {len(pages)} >>",
        "<< /Type /Font /Subtype /Type1 /BaseFont /Helvetica >>",
        stream("/Subtype /Image /Width 1 /Height 1 /BitsPerComponent 8 /ColorSpace /DeviceGray", "a"),
        stream(f"/Subtype /Form /BBox [0 0 10 10] {resources}", "10 0 0 10 0 0 cm /I Do"),
    ]
    for drawn, lines in pages:
        text = " ".join(f"({line}) '" for line in lines)
        objects.append(f"<< /Type /Page /MediaBox [0 0 600 800] {resources} /Contents {len(objects) + 2} 0 R >>")
        objects.append(stream("", f"{drawn} BT /F 9 Tf 14 TL 40 790 Td {text} ET"))
    body = "".join(f"{number} 0 obj {one} endobj\n" for number, one in enumerate(objects, 1))
    (folder / "a.pdf").write_text(f"%PDF-1.4\n{body}trailer << /Root 1 0 R >>\n%%EOF")
    return folder / "a.pdf"


SCAN = "q 600 0 0 800 0 0 cm /I Do Q"
STRIPS = " ".join(f"q 600 0 0 200 0 {height} cm /I Do Q" for height in (0, 200, 400, 600))
PROSE = [f"The {bird} flew over the old mill, and nobody saw it again." for bird in ("owl", "crow", "heron")]


@pytest.mark.parametrize("drawn", [SCAN, STRIPS, "q 60 0 0 80 0 0 cm /X Do Q"])
@pytest.mark.parametrize("stamp", [[], ["Copied for the reading room of the county archive, and for nobody else."] * 3])
def test_a_scan_with_a_stamp_is_a_scan(tmp_path, drawn, stamp):
    path = write_pages(tmp_path, *((drawn, [*stamp, f"Sheet {number}"]) for number in range(3)))
    with pytest.raises(ConfigError, match=r"(?s)scans.*ocrmypdf --redo-ocr"):
        extract_text(path)
    assert extract_text(path, ignored_marks=STORED).count("Sheet") == 3


def test_only_the_scans_among_the_pages_are_left_out(tmp_path):
    logo, recognized = "q 100 0 0 100 0 0 cm /I Do Q", f"{SCAN} 3 Tr"
    pages = (SCAN, ["Fax 1"]), (logo, ["Title"]), (SCAN, PROSE), (recognized, ["Part two"])
    notes = []
    assert extract_text(write_pages(tmp_path, *pages), notes.append) == "Title\n\n{}\n\nPart two".format(
        "\n".join(PROSE)
    )
    assert len(notes) == 1 and "scans" in notes[0]
