"""CSV downloads in which no cell can become a spreadsheet formula."""

import csv
import io
import re
from collections.abc import Iterable, Sequence

from starlette.responses import Response

from keycluster.reports.csv_cells import csv_cell


def csv_response(filename: str, header: Sequence[str], rows: Iterable[Sequence[object]]) -> Response:
    content = io.StringIO()
    writer = csv.writer(content)
    writer.writerow(header)
    writer.writerows([csv_cell(value) for value in row] for row in rows)
    return download(filename, content.getvalue(), "text/csv")


def download(filename: str, content: str | bytes, media_type: str = "application/octet-stream") -> Response:
    """Returns a response that the browser saves as a file."""
    name = re.sub(r"[^A-Za-z0-9._-]", "_", filename)
    return Response(content, media_type=media_type, headers={"Content-Disposition": f'attachment; filename="{name}"'})
