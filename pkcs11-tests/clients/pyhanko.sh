# shellcheck shell=bash
# For clients that sign PDF documents. Source it after lib.sh.

venv=${artefacts:?}/venv

install_pyhanko() {
    "$venv/bin/python" -c 'import sys' 2>/dev/null || python3 -m venv --clear "$venv" || return
    "$venv/bin/pip" install -q --disable-pip-version-check 'pyhanko[pkcs11]==0.38.2' pyhanko-cli==0.6.0
}

pyhanko_version() { "$venv/bin/pyhanko" --version | sed 's/[^0-9]*\([0-9.]*\).*/\1/;q'; }

write_empty_pdf() { # write_empty_pdf FILE
    "$venv/bin/python" -c 'import sys
from pyhanko.pdf_utils import writer, generic
pdf = writer.PdfFileWriter()
pdf.insert_page(writer.PageObject(pdf.add_object(generic.StreamObject(stream_data=b"")), (0, 0, 99, 99)))
pdf.write(open(sys.argv[1], "wb"))' "$1"
}
