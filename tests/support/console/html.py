"""A minimal DOM for tests of the console's pages."""

from collections.abc import Iterator
from dataclasses import dataclass, field
from html.parser import HTMLParser

VOID = {"br", "col", "hr", "img", "input", "link", "meta", "wbr"}


@dataclass(eq=False)
class Element:
    tag: str
    attributes: dict[str, str] = field(default_factory=dict)
    children: list[Element | str] = field(default_factory=list, repr=False)

    def walk(self) -> Iterator[Element]:
        for child in self.children:
            if isinstance(child, Element):
                yield child
                yield from child.walk()

    def all(self, tag: str = "", css_class: str = "", **attributes: str) -> list[Element]:
        """Returns the descendants with this tag, class and attributes."""
        return [
            each
            for each in self.walk()
            if tag in ("", each.tag)
            and (not css_class or css_class in each.attributes.get("class", "").split())
            and all(each.attributes.get(name.replace("_", "-")) == value for name, value in attributes.items())
        ]

    @property
    def raw_text(self) -> str:
        return "".join(child if isinstance(child, str) else child.raw_text for child in self.children)

    @property
    def text(self) -> str:
        """The text, with a space between elements and white space collapsed."""
        return " ".join(" ".join(each if isinstance(each, str) else each.text for each in self.children).split())

    def form_values(self) -> dict[str, list[str]]:
        """Returns the fields that a browser would send for this form."""
        values: dict[str, list[str]] = {}
        for each in self.walk():
            if "name" not in each.attributes or "disabled" in each.attributes:
                continue
            if each.tag == "textarea":
                value = each.raw_text.removeprefix("\n")
            elif each.tag == "select" and (options := each.all("option")):
                chosen = next((option for option in options if "selected" in option.attributes), options[0])
                value = chosen.attributes.get("value", chosen.text)
            elif each.tag == "input" and (
                each.attributes.get("type") not in ("checkbox", "radio") or "checked" in each.attributes
            ):
                value = each.attributes.get("value", "")
            else:
                continue
            values.setdefault(each.attributes["name"], []).append(value)
        return values


class _Builder(HTMLParser):
    def __init__(self) -> None:
        super().__init__()
        self.open = [Element("document")]

    def handle_starttag(self, tag, attrs):
        element = Element(tag, {name: value or "" for name, value in attrs})
        self.open[-1].children.append(element)
        if tag not in VOID:
            self.open.append(element)

    def handle_endtag(self, tag):
        if any(element.tag == tag for element in self.open):
            while self.open.pop().tag != tag:
                pass

    def handle_data(self, data):
        self.open[-1].children.append(data)


def parse(html: str) -> Element:
    builder = _Builder()
    builder.feed(html)
    return builder.open[0]
