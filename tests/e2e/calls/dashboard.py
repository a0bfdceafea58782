"""Looks at the dashboard in Chromium, and prints what is wrong as JSON: one object.

dashboard.py URL pages             every page, narrow and wide, light and dark: what axe finds, and what does not fit
dashboard.py URL sentence TEXT     how many seconds it takes until the first sentence contains TEXT
dashboard.py URL large             how long pages take with many services, how much they show, and what overlaps in diagrams
dashboard.py URL tangled           what overlaps in the diagrams of invented federations, with circles and calls between clusters
dashboard.py URL service           the tables and charts on the page of shop/reviews, and what axe finds there
dashboard.py URL commands          the commands that pages offer
"""

import json
import random
import sys
import time
from importlib.resources import files

from selenium import webdriver
from selenium.webdriver.chrome.service import Service
from selenium.webdriver.common.action_chains import ActionChains
from selenium.webdriver.common.keys import Keys
from selenium.webdriver.common.by import By

PAGES = ["", "services", "service/shop/reviews", "graph", "failovers", "certificates", "registry", "problems"]
AXE = "const [options, done] = arguments; axe.run({ ...options, resultTypes: ['violations'] }).then((found) => done(found.violations.map((one) => `${one.id}: ${one.nodes[0].html}`)));"

# Lines that run through a box, texts that overlap, and texts that leave their box or are too small to read.
OVERLAPS = """const wrong = new Set();
const all = (selector) => [...document.querySelectorAll(`.diagram ${selector}`)].map((one) => [one, one.getBBox()]);
const meets = (one, other, gap) => one.x + gap < other.x + other.width && other.x + gap < one.x + one.width && one.y + gap < other.y + other.height && other.y + gap < one.y + one.height;
const [boxes, texts] = [all("rect.box"), all("text")];
for (const [line] of all("path.edge")) {
  for (let [at, length] = [0, line.getTotalLength()]; at < length; at += 20) {
    const { x, y } = line.getPointAtLength(at);
    for (const [box, place] of boxes) if (meets({ x, y, width: 0, height: 0 }, place, 1)) wrong.add(`a line runs through ${box.parentNode.textContent}`);
  }
}
texts.forEach(([text, place], index) => {
  for (const [other, its] of texts.slice(0, index)) if (meets(place, its, 1.5)) wrong.add(`${text.textContent} overlaps ${other.textContent}`);
  const around = text.matches(".frame") ? null : text.parentNode.querySelector("rect").getBBox();
  if (around && place.x + place.width > around.x + around.width - 2) wrong.add(`${text.textContent} touches the edge`);
  if (text.getBoundingClientRect().height < 9) wrong.add(`${text.textContent} is too small`);
});
return boxes.length > 0 ? [...wrong] : ["there is no diagram"];"""


def resize(driver, width):
    metrics = {"width": width, "height": 900, "deviceScaleFactor": 1, "mobile": width < 500}
    driver.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", metrics)


def browser():
    options = webdriver.ChromeOptions()
    options.binary_location = "/usr/bin/chromium"
    for argument in ["--headless=new", "--no-sandbox", "--disable-gpu"]:
        options.add_argument(argument)
    options.set_capability("goog:loggingPrefs", {"browser": "ALL"})
    return webdriver.Chrome(options=options, service=Service("/usr/bin/chromedriver"))


def wait(condition, seconds=300):
    began = time.monotonic()
    while not condition():
        if time.monotonic() - began > seconds:
            raise SystemExit("it took too long")
        time.sleep(0.05)
    return time.monotonic() - began


def open_page(driver, address):
    """Returns the page's text once it has loaded. Selenium's own `text` walks the whole page in a script."""
    driver.get(address)
    text = lambda: driver.execute_script("return document.getElementById('main').innerText")
    wait(lambda: text() != "Loading")
    return " ".join(text().split())


def set_scheme(driver, scheme):
    driver.execute_cdp_cmd("Emulation.setEmulatedMedia", {"features": [{"name": "prefers-color-scheme", "value": scheme}]})


def look_at_pages(driver, url):
    wrong, texts = [], {}
    axe = files("axe_playwright_python").joinpath("axe.min.js").read_text()
    for width in (1280, 390):
        resize(driver, width)
        for page in PAGES:
            place = f"{page or 'overview'}, {width}"
            set_scheme(driver, "light")
            texts[page] = open_page(driver, f"{url}?{place.replace(' ', '')}#/{page}")
            wrong += [f"{place}, light: {found}" for found in driver.execute_async_script(axe + AXE, {})]
            if driver.execute_script("return document.documentElement.scrollWidth > innerWidth"):
                wrong.append(f"{place}: wider than the window")
            # The dark scheme changes only colors.
            set_scheme(driver, "dark")
            colors = {"runOnly": ["color-contrast", "link-in-text-block"]}
            wrong += [f"{place}, dark: {found}" for found in driver.execute_async_script(AXE, colors)]
    # By keyboard, every link, button and field is reached.
    open_page(driver, f"{url}?keys#/")
    driver.execute_script("addEventListener('focusin', (event) => (event.target.reached = true))")
    ActionChains(driver).send_keys(Keys.TAB * 100).perform()
    left = "return [...document.querySelectorAll('a, button, input')].filter((one) => !one.reached).length"
    if driver.execute_script(left) > 0:
        wrong.append("Tab does not reach everything")
    wrong += [entry["message"] for entry in driver.get_log("browser")]
    return {"wrong": wrong, "problems": texts["problems"], "graph": texts["graph"], "failovers": texts["failovers"]}


TABLES = """const cells = (row) => [...row.cells].map((cell) => cell.textContent);
return Object.fromEntries([...document.querySelectorAll("table")].map((table) => [table.ariaLabel, [...table.tBodies[0].rows].map(cells)]));"""
# The highest point of each line of a chart, in percent of the chart's height.
HEIGHTS = "return [...document.querySelectorAll('.chart path:not(.grid)')].map((line) => line.getTotalLength() && 100 - line.getBBox().y);"


def look_at_service(driver, url):
    wrong = []
    axe = files("axe_playwright_python").joinpath("axe.min.js").read_text()
    for width in (390, 1280):
        resize(driver, width)
        driver.get(f"{url}?{width}#/service/shop/reviews")
        wait(lambda: driver.find_elements(By.CSS_SELECTOR, ".chart"))
        wrong += driver.execute_async_script(axe + AXE, {})
        if driver.execute_script("return document.documentElement.scrollWidth > innerWidth"):
            wrong.append(f"wider than {width}")
    wrong += [entry["message"] for entry in driver.get_log("browser")]
    return {"wrong": wrong, "tables": driver.execute_script(TABLES), "heights": driver.execute_script(HEIGHTS)}


# The longest time for which the page did not answer its user.
LONGEST_TASK = """const done = arguments[arguments.length - 1];
new PerformanceObserver((list) => done(Math.max(...list.getEntries().map((task) => task.duration)))).observe({ type: "longtask", buffered: true });
setTimeout(() => done(0), 500);"""


def look_at_many(driver, url):
    seen = {"wrong": []}
    for width, page in [(1280, "services")] + [(width, page) for width in (390, 1280) for page in ("", "graph", "graph?namespace=shop")]:
        resize(driver, width)
        driver.get(f"{url}?{width}{page}#/{page}")
        seconds = wait(lambda: driver.find_element(By.ID, "main").text != "Loading")
        seen[f"{page or 'overview'} took"] = [round(seconds, 2), driver.execute_async_script(LONGEST_TASK)]
        seen[page] = driver.find_element(By.ID, "main").text
        seen[f"boxes of {page}"] = len(driver.find_elements(By.CSS_SELECTOR, "rect.box"))
        seen["wrong"] += driver.execute_script(OVERLAPS) if page != "services" else []
    return seen


def invented(count):
    """Returns a graph of services in three clusters, in which most calls lead onward."""
    draw = random.Random(count)
    rates = lambda: {"per_second": draw.choice([0.3, 17, 12345]), "failed_per_second": draw.choice([0, 0, 0, 0.3])}
    clusters = ["us-east", "us-east", "us-west", "eu-central", None]
    name = lambda number: f"shop/service-{number}" + "-with-a-long-name" * (number % 7 == 3)
    node = lambda number: {"id": str(number), "label": name(number), "cluster": draw.choice(clusters), "services": 1, "versions": ["v1", "v2"]}
    pairs = {(draw.randrange(number), number) for number in range(1, count)} | {tuple(draw.sample(range(count), 2)) for _ in range(count // 4)}
    edges = [{"from": str(one), "to": str(other), "mutual_tls": True, **rates()} for one, other in sorted(pairs)]
    return {"nodes": [{**node(number), **rates()} for number in range(count)], "edges": edges}


def look_at_tangles(driver, url):
    wrong = []
    for width in (1280, 390):
        resize(driver, width)
        driver.get(f"{url}?{width}#/graph")
        for count in (4, 12, 30, 50):
            driver.execute_script("const graph = arguments[0]; ask = async () => graph; show()", invented(count))
            wait(lambda: len(driver.find_elements(By.CSS_SELECTOR, "rect.box")) == count)
            wrong += [f"{count} at {width}: {found}" for found in driver.execute_script(OVERLAPS)]
    return {"wrong": wrong}


def commands(driver, url):
    offered = set()
    for page in ("", "service/shop/reviews", "failovers"):
        open_page(driver, f"{url}?{page}#/{page}")
        offered |= set(driver.execute_script("return [...document.querySelectorAll('[data-copy]')].map((one) => one.dataset.copy)"))
    return sorted(offered)


def main():
    url, what, *text = sys.argv[1:]
    driver = browser()
    try:
        looks = {"pages": look_at_pages, "large": look_at_many, "tangled": look_at_tangles, "commands": commands, "service": look_at_service}
        if what in looks:
            print(json.dumps(looks[what](driver, url)))
        else:
            driver.get(url)
            print("looking", flush=True)
            verdict = lambda: driver.execute_script("return document.querySelector('.verdict')?.textContent ?? ''")
            sys.stdin.readline()
            print(json.dumps({"seconds": wait(lambda: text[0] in verdict())}))
    finally:
        driver.quit()


if __name__ == "__main__":
    main()
